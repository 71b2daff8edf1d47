"""The node's own certificate: checks, reloading and expiry warnings.

Runs in the control process; the data process uses only `checks`.
"""
