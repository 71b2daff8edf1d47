"""What a node measures about itself, and the Prometheus metrics made from it.

The data process imports `requests`, so this package re-exports nothing.
"""
