"""The host node, which holds the KV of one GPU host; see docs/design/hosts.md."""
