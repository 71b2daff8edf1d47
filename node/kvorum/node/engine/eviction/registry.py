"""Every eviction policy by the name that settings and the simulator choose it by.

To add one: write a class that is an `EvictionPolicy` in a file of its own, and enter it in
`POLICIES` under a name that `facts.EVICTIONS` has, too. A policy decides the order and nothing
else: the engine drops what the policy names if it may go.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from kvorum.node.engine.eviction.baselines import Hybrid, Lfu, LruK, S3Fifo
from kvorum.node.engine.eviction.learned import Learned
from kvorum.node.engine.eviction.lru import RadixLru
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.node.engine.settings import DEFAULT_EVICTION

POLICIES: Final[Mapping[str, Callable[[], EvictionPolicy]]] = MappingProxyType(
    {
        DEFAULT_EVICTION: Learned,
        "radix-lru": RadixLru,
        "prefix-lru": RadixLru,
        "lfu": Lfu,
        "lru-k": LruK,
        "hybrid": Hybrid,
        "s3-fifo": S3Fifo,
    }
)
FORMER: Final = frozenset({"prefix-lru"})
"""Names that settings may still use, though the policy has another one today."""
