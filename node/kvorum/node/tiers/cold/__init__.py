"""The cold tier: blocks in append-only segment files on local disk."""
