"""What a node measures about itself, and the Prometheus metrics made from it.

Runs in the control process. The data process imports `requests` and `logs`, so this package
re-exports nothing.
"""
