"""Runs a cluster as child processes on this machine."""
