"""Disk primitives shared by the cold tier, the strong tier and the node's state files."""
