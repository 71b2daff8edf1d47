"""The node's consensus groups, and the clients through which its services use them.

Runs in the control process.
"""

from kvorum.node.groups.group import CONTROL, Group, shard_group
from kvorum.node.groups.host import Groups

__all__ = ["CONTROL", "Group", "Groups", "shard_group"]
