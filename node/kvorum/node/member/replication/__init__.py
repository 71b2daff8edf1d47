"""Asynchronous replication of the eventual tier: streams, anti-entropy and handoff."""
