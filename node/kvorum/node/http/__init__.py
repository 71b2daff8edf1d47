"""The HTTP server for a node's probes, metrics and status page.

Runs in every control process.
"""
