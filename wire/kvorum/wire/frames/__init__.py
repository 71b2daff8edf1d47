"""Serialization of the frames of the bulk protocol. Does no I/O."""
