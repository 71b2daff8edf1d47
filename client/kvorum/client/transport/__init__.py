"""Requests to a single node, over the bulk protocol or gRPC."""
