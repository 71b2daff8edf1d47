"""The consensus groups that this node is a member of, and how its services use them."""

from kvorum.node.groups.group import CONTROL, Group, shard_group
from kvorum.node.groups.host import Groups

__all__ = ["CONTROL", "Group", "Groups", "shard_group"]
