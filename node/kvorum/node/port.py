"""Former import path of `kvorum.node.ipc`."""

from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.server import IpcServer

__all__ = ["PortServer", "RemoteDriver"]

# Name released in 0.1.0.
PortServer = IpcServer
