"""Edge nodes; see docs/design/edge.md. Runs in an edge node's control process."""
