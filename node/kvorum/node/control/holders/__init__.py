"""Finds and copies the blocks that host nodes hold. Hosts and members both use it."""
