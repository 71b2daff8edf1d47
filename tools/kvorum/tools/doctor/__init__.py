"""`kvorum doctor`: finds what keeps a worker's host from using a cluster."""
