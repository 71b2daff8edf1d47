"""The directory of the blocks on host nodes, and the rules of their leases and changes."""
