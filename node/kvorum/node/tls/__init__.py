"""The node's own certificate: checks, reloading and expiry warnings."""
