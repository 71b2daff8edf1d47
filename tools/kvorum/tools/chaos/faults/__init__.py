"""Fault injection mechanisms: signals, partitions, full disks and clock skew."""
