"""Former import path of `kvorum.node.ipc`."""

from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.server import PortServer

__all__ = ["PortServer", "RemoteDriver"]
