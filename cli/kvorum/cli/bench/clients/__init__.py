"""Lanes: one client's way to one system, each loaded by the process that uses it alone."""
