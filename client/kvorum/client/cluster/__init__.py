"""Cluster state as the client sees it: map, namespace, node health and Bloom filters."""
