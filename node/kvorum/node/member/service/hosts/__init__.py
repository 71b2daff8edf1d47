"""The directory, and what else a member does for host nodes; see docs/design/hosts.md."""
