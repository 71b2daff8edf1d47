"""Measures whole-prompt transfers with a running cluster, from this host."""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

import numpy as np

from kvorum.client import Client, Fingerprint, NamespacePolicy
from kvorum.client.buffers.tensors import Array
from kvorum.core.errors import ChecksumError, UnavailableError
from kvorum.core.layout import BlockLayout
from kvorum.core.limits import CALL_S_MAX
from kvorum.tools.bench.clients.kvorum import FINGERPRINT, wait_for_copies
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import UsageError
from kvorum.tools.text import Table

_MODEL: Final = replace(
    FINGERPRINT, kv_dtype="bfloat16", layout="LKHTD", head_size=128, block_tokens=128
)
MODELS: Final = {
    "llama-3-8b": replace(_MODEL, layers=32, kv_heads=8),
    "llama-3-70b-tp8": replace(_MODEL, layers=80, kv_heads=1),
}
"""The KV shapes of one rank."""
_ARENA_SHARES: Final = 4
_TTL_S: Final = 600.0
"""Frees the blocks if the benchmark is killed."""


@dataclass(frozen=True, slots=True)
class PromptRow:
    """Medians for one model and replica count. CPU seconds per GB are those of this process."""

    model: str
    copies: int
    tokens: int
    size_bytes: int
    transport: str
    store_gb_s: float
    replicated_gb_s: float
    fetch_gb_s: float
    store_cpu_s_gb: float
    fetch_cpu_s_gb: float


def measure(
    connection: ConnectionOptions, tokens: int, rounds: int, progress: Callable[[str], None]
) -> list[PromptRow]:
    """Measure each model with one and two copies. A prompt takes at most a quarter of an arena.

    Raises:
        KvorumError: the cluster is unreachable, or a prompt was not transferred whole.
    """
    with connection.observer() as observer:
        nodes = observer.status()
    for node in nodes:
        if node.error is not None:
            raise node.error
    bytes_max = min(node.arena_bytes for node in nodes) // _ARENA_SHARES
    zones = {node.info.zone for node in nodes}
    rows = []
    for model, fingerprint in MODELS.items():
        layout = BlockLayout.of(fingerprint)
        blocks = min(tokens // layout.block_tokens, bytes_max // layout.part_bytes)
        if not blocks:
            raise UsageError(
                f"the arenas are too small for a block of {model}", field="--endpoints"
            )
        kv = np.random.default_rng(0).integers(
            1 << 16, size=layout.sequence_shape(blocks), dtype=np.uint16
        )
        for copies in (1, 2)[: len(zones)]:
            progress(f"{model}, copies: {copies}")
            with _namespace(connection, fingerprint, copies) as client:
                samples = defaultdict[str, list[float]](list)
                for _ in range(1 + rounds):
                    for name, value in _round(client, kv, copies).items():
                        samples[name].append(value)
                used = client.stats.fetched_bytes_by_transport
                medians = {name: round(median(values[1:]), 3) for name, values in samples.items()}
                transport = "+".join(sorted(name for name in used if used[name]))
                rows.append(PromptRow(model, copies, kv.shape[3], kv.nbytes, transport, **medians))
    return rows


def table(rows: list[PromptRow]) -> Table:
    """Return the rows for a terminal."""
    columns = ("model", "copies", "tokens", "transport", "store", "replicated", "fetch")
    lines = []
    for row in rows:
        rates = (row.store_gb_s, row.replicated_gb_s, row.fetch_gb_s)
        figures = [f"{one:.2f}" for one in (*rates, row.store_cpu_s_gb, row.fetch_cpu_s_gb)]
        lines.append((row.model, str(row.copies), str(row.tokens), row.transport, *figures))
    title = "Whole prompts in GB/s, and the client's CPU seconds per GB"
    return Table(title, (*columns, "store CPU", "fetch CPU"), lines, ("model", "transport"))


@contextmanager
def _namespace(
    connection: ConnectionOptions, fingerprint: Fingerprint, copies: int
) -> Iterator[Client]:
    name = f"bench-{secrets.token_hex(4)}"
    policy = NamespacePolicy(locality="spread", replicas=copies, ttl_s=_TTL_S)
    try:
        with closing(connection.opened(name, fingerprint, create=True, policy=policy)) as client:
            yield client
    finally:
        run_admin(connection, lambda admin: admin.delete(name))


def _round(client: Client, kv: Array, copies: int) -> dict[str, float]:
    """Store a new prompt, wait for its copies, fetch it, compare it and delete it."""
    tokens = np.random.default_rng().integers(1 << 31, size=(kv.shape[3],), dtype=np.uint32)
    into, size_gb = np.ones_like(kv), kv.nbytes / 1e9
    started_s, cpu_s = time.monotonic(), time.process_time()
    result = client.store(tokens, kv, deadline_s=CALL_S_MAX)
    store_s, store_cpu_s = time.monotonic() - started_s, time.process_time() - cpu_s
    for error in result.errors:
        raise error
    if copies > 1:
        wait_for_copies(client, tokens, copies)
    replicated_s = time.monotonic() - started_s
    hit = client.lookup(tokens, budget_s=CALL_S_MAX)
    started_s, cpu_s = time.monotonic(), time.process_time()
    fetched = client.fetch(hit, into=into, deadline_s=CALL_S_MAX)
    fetch_s, fetch_cpu_s = time.monotonic() - started_s, time.process_time() - cpu_s
    if fetched.tokens < len(tokens):
        reason = fetched.reason or hit.reason
        raise UnavailableError(f"fetched {fetched.tokens} of {len(tokens)} tokens: {reason}")
    if not np.array_equal(kv, into):
        raise ChecksumError("the fetched KV differs from the stored KV")
    client.delete(tokens)
    return {
        "store_gb_s": size_gb / store_s,
        "replicated_gb_s": size_gb / replicated_s,
        "fetch_gb_s": size_gb / fetch_s,
        "store_cpu_s_gb": store_cpu_s / size_gb,
        "fetch_cpu_s_gb": fetch_cpu_s / size_gb,
    }
