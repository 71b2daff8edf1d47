"""What the cluster records and decides about audits of KV; see docs/design/audit.md."""
