"""The control process of an edge node; see docs/guides/edge.md."""
