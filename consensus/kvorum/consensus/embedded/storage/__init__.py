"""Durable state of an embedded Raft replica: identity, write-ahead log and snapshot files."""
