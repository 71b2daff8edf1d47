"""Former import path of `kvorum.node.tiers.remote.object_store`."""

from kvorum.node.tiers.remote.object_store import ObjectBackend

__all__ = ["ObjectBackend"]
