"""The control process of a host node, which holds one GPU host's KV; see docs/design/hosts.md."""
