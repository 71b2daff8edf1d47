"""Asynchronous replication of the eventual tier: streams, anti-entropy and handoff.

Runs in the control process.
"""
