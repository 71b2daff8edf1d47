"""Edge nodes; see docs/guides/edge.md. Runs in an edge node's control process."""
