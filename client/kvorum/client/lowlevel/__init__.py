"""All that connectors and the prompt layer may use of a `Client` beyond its public API.

`access` has single values and calls, and the other modules whole operations. Nothing above this
package uses the client's driver, so that can change without them.
"""
