"""A member's side of backup and restore: exports and imports the entries of its shard."""
