"""Replays a demand trace through the controller, Kubernetes' HPA and a fixed size."""
