"""The values that a client returns, and its snapshot of the cluster's metadata."""
