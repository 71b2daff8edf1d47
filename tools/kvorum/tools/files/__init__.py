"""Stores ordinary files as block chains, for `kvorum put`, `get` and `lookup`."""
