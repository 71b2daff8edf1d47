"""The log-structured store of one drive: its segment files, their format and their I/O."""
