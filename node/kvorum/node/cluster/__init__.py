"""A node's view of the cluster: membership, the slot map, hot slots and peer connections.

Runs in the control process.
"""
