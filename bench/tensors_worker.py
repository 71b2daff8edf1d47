"""One client process of `bench.tensors`, driven as in `kvorum.cli.bench.worker`.

It also runs with the client library of a baseline, so it uses only what version 0.1.0 exports.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from kvorum.cli.bench.worker import serve, timed
from kvorum.client import Client, ClientSettings, Fingerprint, Hit, NamespacePolicy, Tls

_CALL_S: Final = 30.0
_POLL_S: Final = 0.05
_STALL_NS: Final = 1_500_000_000


class TensorWorker:
    """Stores and fetches its share of the tensor's tokens, as a prompt of its own."""

    def __init__(self, _commands: object) -> None:
        self._client: Client
        self._kv: np.ndarray[Any, Any]
        self._tokens = np.empty(0, np.uint32)
        self._hit: Hit
        self._rank = 0
        self._own: np.ndarray[Any, Any]

    def connect(  # noqa: PLR0913  # one per field of the command
        self,
        *,
        target: Mapping[str, Any],
        transport: str,
        model: Mapping[str, Any],
        replicas: int,
        tensor: str,
        shape: Sequence[int],
        rank: int,
    ) -> None:
        """Map the tensor that all processes share, and connect."""
        self._kv = np.asarray(np.memmap(tensor, np.uint16, "r+", shape=tuple(shape)))
        self._rank = rank
        self._client = Client(
            target["endpoints"],
            namespace="bench",
            fingerprint=Fingerprint(**model),
            tls=Tls.from_files(**target["tls"]) if "tls" in target else None,
            policy=NamespacePolicy(replicas=replicas),
            settings=ClientSettings(transport=transport),
        )
        self._client.connect(_CALL_S)

    def open(self, prompt: int, ranks: int) -> None:
        """Select a prompt by its number, and fault in this worker's part of the tensor."""
        tokens = self._kv.shape[-2] // ranks
        self._own = self._kv[..., self._rank * tokens : (self._rank + 1) * tokens, :]
        self._own[..., ::8, 0] |= 0
        draw = np.random.default_rng((prompt, self._rank))
        self._tokens = draw.integers(1 << 31, size=tokens, dtype=np.uint32)

    def store(self, start_ns: int = 0) -> dict[str, Any]:
        """Store the prompt; `moved_bytes` counts what the cluster accepted."""
        results = []
        times = timed(
            lambda _: results.append(self._client.store(self._tokens, self._own)), (0,), start_ns
        )
        tokens = results[0].stored * self._client.fingerprint.block_tokens
        return {**times, "moved_bytes": self._own[..., :tokens, :].nbytes}

    def wait_replicated(self, replicas: int, ranks: int) -> dict[str, Any]:
        """Wait until replication ends or stalls; return its bytes and when it last progressed.

        All workers share one replication queue, so each sees progress `ranks` times less often.
        """
        done, end_ns = -1, 0
        while True:
            blocks = self._client.stat(self._tokens)
            count = sum(len(block.zones) >= replicas for block in blocks)
            if count > done:
                done, end_ns = count, time.monotonic_ns()
            if done == len(blocks) or time.monotonic_ns() - end_ns > _STALL_NS * ranks:
                return {"moved_bytes": self._own.nbytes * done // len(blocks), "end_ns": end_ns}
            time.sleep(_POLL_S * ranks)

    def lookup(self) -> None:
        """Look up the whole prompt, without a lease that would delay the next eviction."""
        self._hit = self._client.lookup(self._tokens, budget_s=_CALL_S, lease_s=0.0)

    def fetch(self, start_ns: int = 0) -> dict[str, Any]:
        """Fetch the prompt into the shared tensor; `tokens` is the length of what arrived."""
        results = []
        times = timed(
            lambda _: results.append(self._client.fetch(self._hit, into=self._own)), (0,), start_ns
        )
        tokens = results[0].tokens
        return {**times, "tokens": tokens, "moved_bytes": self._own[..., :tokens, :].nbytes}

    def delete(self) -> None:
        """Delete the prompt."""
        self._client.delete(self._tokens)


if __name__ == "__main__":
    serve(TensorWorker)
