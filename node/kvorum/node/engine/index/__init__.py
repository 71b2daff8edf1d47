"""The in-memory index: namespaces, blocks, their parts, and tombstones."""
