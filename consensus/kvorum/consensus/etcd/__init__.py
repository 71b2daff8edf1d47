"""The etcd backend: keeps a group's log in an external etcd cluster."""
