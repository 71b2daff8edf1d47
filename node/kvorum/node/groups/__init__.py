"""A member's consensus groups, and the clients through which its services use them.

Runs in a member's control process.
"""

from kvorum.node.control.cluster.group import CONTROL, Group, shard_group
from kvorum.node.groups.groups import Groups

__all__ = ["CONTROL", "Group", "Groups", "shard_group"]
