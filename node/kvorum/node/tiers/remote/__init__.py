"""The remote tier: copies of blocks in an object store or Redis Cluster."""
