"""Decisions about the cold tier: what to write, what to keep, and where reads go."""
