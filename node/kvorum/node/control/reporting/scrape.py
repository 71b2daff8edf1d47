"""Renders the response to /metrics, and reads the values that several kinds of node export."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvorum.consensus.machines.control.namespaces import fingerprint_of
from kvorum.node.control.cluster.control_view import ControlView
from kvorum.node.http.routes import Response

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric as Family

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


@dataclass(frozen=True, slots=True)
class _Scrape:
    """A collector of one snapshot."""

    unread: Iterable[Family]

    def collect(self) -> Iterable[Family]:
        return self.unread

    def render(self) -> bytes:
        from prometheus_client import generate_latest  # noqa: PLC0415  # see `families`

        return generate_latest(self)


async def scrape(unread: Iterable[Family]) -> Response:
    """Return the response to /metrics; `unread` comes from `families`."""
    # In a thread, because a thousand namespaces would stall the loop.
    return Response(200, await asyncio.to_thread(_Scrape(unread).render), _CONTENT_TYPE)


def block_tokens_of(view: ControlView) -> dict[str, int]:
    """Return `Snapshot.block_tokens`."""
    return {
        f"{name.tenant}/{name.name}": fingerprint_of(entry.fingerprint).block_tokens
        for name, entry in view.namespaces.items()
    }


def cold_disk_bytes(counters: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """Return the size and free space that the drives' own threads have measured."""
    found = {}
    for number in range(counters.get("cold_drives", 0)):
        if size_bytes := counters.get(f"cold_filesystem_{number}_size_bytes"):
            free_bytes = counters[f"cold_filesystem_{number}_free_bytes"]
            found[f"cold_dir_{number}" if number else "cold_dir"] = size_bytes, free_bytes
    return found
