"""Logical backups of the strong tier: their format and storage, export and restore."""
