"""The control group's state machine: namespaces, nodes, leases, the slot map and migrations."""
