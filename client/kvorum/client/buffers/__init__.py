"""Caller memory as the source of a store or the destination of a fetch."""
