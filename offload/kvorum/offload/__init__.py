"""Checksum and compression engines, with plug-ins for accelerators and a software fallback.

    engine = choose(OffloadSettings(engine="isal"), required={Algorithm.DEFLATE})
    stored = engine.compress(Algorithm.DEFLATE, frames)
    engine.decompress(Algorithm.DEFLATE, stored, targets, crc32c=checksums)

Nodes and clients use an engine through `Offloader`. docs/guides/offload.md explains how to write a
plug-in, and `python -m kvorum.offload.conformance NAME` tests one.
"""

from kvorum.core.pacing.circuit_breaker import BreakerState
from kvorum.offload.factory import choose
from kvorum.offload.fallback import FallbackEngine, OffloadStats
from kvorum.offload.item_engine import ItemEngine
from kvorum.offload.offloader import Offloader, ZstdStep
from kvorum.offload.plugin import PluginStats
from kvorum.offload.protocol import (
    COMPRESSIONS,
    INTERFACE_VERSION,
    Algorithm,
    Capabilities,
    Octets,
    OffloadEngine,
)
from kvorum.offload.registry import GROUP, Refusal, RefusalReason, names
from kvorum.offload.settings import OffloadSettings
from kvorum.offload.software import SoftwareEngine

__all__ = [
    "COMPRESSIONS",
    "GROUP",
    "INTERFACE_VERSION",
    "Algorithm",
    "BreakerState",
    "Capabilities",
    "FallbackEngine",
    "ItemEngine",
    "Octets",
    "OffloadEngine",
    "OffloadSettings",
    "OffloadStats",
    "Offloader",
    "PluginStats",
    "Refusal",
    "RefusalReason",
    "SoftwareEngine",
    "ZstdStep",
    "choose",
    "names",
]
