"""Declares settings, and defines those that nodes, clients and the autoscaler share."""
