"""What a member does for host nodes; see docs/design/hosts.md."""
