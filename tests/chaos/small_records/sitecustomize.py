"""Shrinks a node's records of deletes and unpins, so that a chaos run fills them in seconds.

Python imports this module in both processes of a node, because its directory is on `PYTHONPATH`.
"""

from kvorum.consensus.machines.control import host_logs
from kvorum.node.data import tombstone_log
from kvorum.node.engine.settings import EngineSettings
from kvorum.placement.hosts import changes

host_logs.LOG_BYTES_MAX = 256 << 10
host_logs.UNPINS_BYTES_MAX = 32 << 10
changes.NAMED_MAX = 256
tombstone_log.RECORDS_MAX = 4_096
EngineSettings.__init__.__kwdefaults__.update(tombstones_max=256, unpins_max=256)
