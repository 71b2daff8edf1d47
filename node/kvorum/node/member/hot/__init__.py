"""Measures hot slots and mirrors those of other shards."""
