"""A node's view of the cluster: its map and control state, and connections to other nodes."""
