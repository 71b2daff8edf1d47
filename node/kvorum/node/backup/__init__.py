"""The node's side of backup and restore: exports and imports the entries of its shard.

Runs in the control process.
"""
