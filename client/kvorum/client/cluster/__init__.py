"""Cluster state as the client sees it: map, namespace, status, Bloom filters and usage."""
