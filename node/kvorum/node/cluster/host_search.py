"""Chooses the holders that a member names to a host which lacks blocks."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.node.cluster.hosts import HostEntry, HostRegistry
from kvorum.v1 import host_pb2


def locate(
    registry: HostRegistry, request: host_pb2.LocateRequest, ids: Sequence[int], *, any_zone: bool
) -> host_pb2.LocateResponse:
    """Return holders of `ids`, the request's unpacked ids."""
    return _Search(registry, request, any_zone=any_zone).run(ids)


class _Search:
    """Answers one `LocateRequest`."""

    def __init__(
        self, registry: HostRegistry, request: host_pb2.LocateRequest, *, any_zone: bool
    ) -> None:
        self._registry = registry
        self._directory = registry.directory
        self._request = request
        self._any_zone = any_zone
        self._excluded = {request.host.name, *request.excluded}
        self._is_partial = registry.is_partial

    def run(self, ids: Sequence[int]) -> host_pb2.LocateResponse:
        """Return the response."""
        if self._request.purpose == host_pb2.LOCATE_PURPOSE_PIN:
            holders = self._for_pins(ids)
        elif self._request.purpose == host_pb2.LOCATE_PURPOSE_EACH:
            holders = self._for_each(ids)
        else:
            number = self._directory.furthest(ids, self._is_usable)
            holders = [None if number is None else self._registry.listed[number]]
        distinct = dict.fromkeys(filter(None, holders))
        positions = {entry: at for at, entry in enumerate(distinct, 1)}
        return host_pb2.LocateResponse(
            hosts=[entry.report.host for entry in distinct],
            holders=[0 if entry is None else positions[entry] for entry in holders],
            is_partial=self._is_partial,
        )

    def _for_each(self, ids: Sequence[int]) -> list[HostEntry | None]:
        """Keep to one host for as long as it has the blocks, so that few are asked."""
        holders: list[HostEntry | None] = []
        number = None
        for block_id in ids:
            if number is None or not self._directory.has(number, block_id):
                number = next(filter(self._is_usable, self._directory.holders(block_id)), None)
            holders.append(None if number is None else self._registry.listed[number])
        return holders

    def _for_pins(self, ids: Sequence[int]) -> list[HostEntry | None]:
        """All hosts choose the earliest holder, so that a pin does not spread to every copy."""
        caller = self._request.host
        usual = self._registry.choose(caller.name, caller.zone, len(self._excluded) + 1)
        spare = next((one for one in usual if one.report.host.name not in self._excluded), None)
        holders: list[HostEntry | None] = []
        number = None
        for block_id in ids:
            if number is None or not self._directory.has(number, block_id):
                earliest_first = reversed(list(self._directory.holders(block_id)))
                number = next(filter(self._is_usable, earliest_first), None)
            holders.append(spare if number is None else self._registry.listed[number])
        return holders

    def _is_usable(self, number: int) -> bool:
        entry = self._registry.listed.get(number)
        if entry is None or entry.report.host.name in self._excluded:
            return False
        if not entry.is_up:  # it may be cut off from this member alone
            self._is_partial = True
        is_near = self._any_zone or entry.report.host.zone == self._request.host.zone
        return entry.is_serving and is_near
