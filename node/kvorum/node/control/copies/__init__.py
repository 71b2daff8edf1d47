"""Copies blocks between nodes. Replication, migration, mirrors and remote hits all use it."""
