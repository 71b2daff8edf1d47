"""Each namespace's served names and its account of prompt tokens, in the control group.

They arrive in usage reports, which are applied exactly once. As with billing, none of this is in
the change feed, and it has no snapshot chunk while it is empty.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Annotated, Final, TypeAlias

import msgspec

from kvorum.consensus.machines.control.namespaces import Namespaces
from kvorum.consensus.machines.encoding import decode_record, pack_chunks
from kvorum.core import limits
from kvorum.core.status.account import ENTRIES, RECENT_S

_PERIOD_MS: Final = 300_000
_PERIODS_MAX: Final = RECENT_S * 1000 // _PERIOD_MS + 1
_STOPPED_MAX: Final = 256
"""Engines that are remembered as stopped. An earlier one counts as running for up to 150 s."""
_SUM_MAX: Final = 2**64 - 1

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Counts: TypeAlias = Annotated[dict[str, _Count], msgspec.Meta(max_length=limits.ENGINE_COUNTS_MAX)]
_Names: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=limits.MODEL_NAME_CHARS_MAX)], ...],
    msgspec.Meta(max_length=limits.MODEL_NAMES_MAX),
]
_Layout: TypeAlias = Annotated[str, msgspec.Meta(max_length=limits.KEY_LAYOUT_CHARS_MAX)]


class Activity(msgspec.Struct, frozen=True, array_like=True):
    """A `kvorum.v1.EngineReport` that a member has received at the Unix time `unix_ms`.

    Empty `names` or an empty `key_layout` leave those of the namespace as they are.
    """

    unix_ms: _Count
    engine: _Count = 0
    counts: _Counts = {}
    has_stopped: bool = False
    names: _Names = ()
    key_layout: _Layout = ""


class ModelEntry(msgspec.Struct, frozen=True, array_like=True):
    """The state of one namespace. It is replaced, never changed.

    Attributes:
        names: the most recently reported first.
        used_ms: the Unix time of the last prompt or hit; 0 for none.
        periods: the counts of the latest five-minute periods that had any, by their number.
        stopped: the ids of the engines that have sent their last report, the latest first.
    """

    tenant: str
    namespace: str
    names: tuple[str, ...] = ()
    key_layout: str = ""
    used_ms: int = 0
    totals: dict[str, int] = {}
    periods: dict[int, dict[str, int]] = {}
    stopped: tuple[int, ...] = ()

    def recent(self, now_ms: int) -> dict[str, int]:
        """Return the counts of the last hour."""
        current = now_ms // _PERIOD_MS
        counts: dict[str, int] = {}
        for period, of_period in self.periods.items():
            if current - _PERIODS_MAX < period <= current + 1:  # the members' clocks differ
                counts = _added(counts, of_period)
        return counts


_ENTRY: Final = msgspec.json.Decoder(ModelEntry)


class ModelState:
    """The entries of the live namespaces that have had a report, by tenant and namespace."""

    def __init__(self, namespaces: Namespaces) -> None:
        self.entries: dict[tuple[str, str], ModelEntry] = {}
        self._namespaces = namespaces

    def find(self, tenant: str, namespace: str) -> ModelEntry:
        """Return a namespace's entry, which may be empty."""
        return self.entries.get((tenant, namespace)) or ModelEntry(tenant, namespace)

    def record(self, tenant: str, namespace: str, activity: Activity, *, has_hits: bool) -> None:
        """Add a report, unless its namespace has been deleted."""
        if self._namespaces.find(tenant, namespace) is None:
            return
        entry = self.find(tenant, namespace)
        is_use = has_hits or any(map(activity.counts.get, ENTRIES))
        names = tuple(dict.fromkeys((*activity.names, *entry.names)))
        stopped = tuple(engine for engine in entry.stopped if engine != activity.engine)
        if activity.has_stopped:
            stopped = (activity.engine, *stopped)
        self.entries[tenant, namespace] = msgspec.structs.replace(
            entry,
            names=names[: limits.MODEL_NAMES_MAX],
            key_layout=activity.key_layout or entry.key_layout,
            used_ms=activity.unix_ms if is_use else entry.used_ms,
            totals=_added(entry.totals, activity.counts),
            periods=_with_period(entry.periods, activity),
            stopped=stopped[:_STOPPED_MAX],
        )

    def remove(self, tenant: str, namespace: str) -> None:
        """Remove the entry of a deleted namespace."""
        self.entries.pop((tenant, namespace), None)

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Return the current state as snapshot chunks, which are encoded as they are read."""
        entries = [self.entries[name] for name in sorted(self.entries)]
        return pack_chunks((msgspec.json.encode(one) + b"\n" for one in entries), chunk_bytes)

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        entries = [decode_record(_ENTRY.decode, line) for line in data.splitlines()]
        self.entries.update({(entry.tenant, entry.namespace): entry for entry in entries})


def _added(counts: Mapping[str, int], more: Mapping[str, int]) -> dict[str, int]:
    sums = Counter(counts) + Counter(more)
    return {name: min(count, _SUM_MAX) for name, count in sorted(sums.items())}


def _with_period(
    periods: dict[int, dict[str, int]], activity: Activity
) -> dict[int, dict[str, int]]:
    """Drop the period that changed least recently, so that a wrong clock displaces only one."""
    if not activity.counts:
        return periods
    periods, number = dict(periods), activity.unix_ms // _PERIOD_MS
    periods[number] = _added(periods.pop(number, {}), activity.counts)
    return dict(list(periods.items())[-_PERIODS_MAX:])
