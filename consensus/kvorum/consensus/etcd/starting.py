"""Former import path of `kvorum.consensus.etcd.startup`."""

from kvorum.consensus.etcd.startup import start

__all__ = ["start"]
