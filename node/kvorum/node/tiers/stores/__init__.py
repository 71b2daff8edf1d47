"""Public interface of remote stores; the implementation is in `kvorum.node.tiers.remote`."""

from kvorum.node.tiers.remote.base import ColdName, ColdStore, ColdValue
from kvorum.node.tiers.remote.factory import open_store

__all__ = ["ColdName", "ColdStore", "ColdValue", "open_store"]
