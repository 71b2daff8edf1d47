"""The administrative API; start at `api.AsyncAdmin`."""
