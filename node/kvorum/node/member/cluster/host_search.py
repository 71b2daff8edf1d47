"""Chooses the holders that a member names to a host which lacks blocks."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.node.member.cluster.hosts import HostEntry, HostRegistry
from kvorum.v1 import host_pb2
from kvorum.v1.losses import loss_message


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
        self._has_far_holder = False
        self._lists_caller = False

    def run(self, ids: Sequence[int]) -> host_pb2.LocateResponse:
        """Return the response."""
        loss = None
        if self._request.purpose == host_pb2.LOCATE_PURPOSE_EACH:
            numbers = self._directory.each(ids, self._is_usable)
        else:
            numbers = [self._directory.furthest(ids, self._is_usable) or 0]
            loss = None if numbers[0] else loss_message(self._loss(ids))
        hosts: dict[HostEntry, int] = {}  # positions in the response, from 1
        positions = dict.fromkeys(numbers, 0)
        for number in positions:
            if number:
                entry = self._registry.listed[number]
                positions[number] = hosts.setdefault(entry, len(hosts) + 1)
        return host_pb2.LocateResponse(
            hosts=[entry.report.host for entry in hosts],
            holders=map(positions.__getitem__, numbers),
            is_partial=self._is_partial,
            loss=loss,
        )

    def _loss(self, ids: Sequence[int]) -> Loss:
        loss = self._directory.recall(ids)
        if self._has_far_holder:
            return Loss(Cause.NOT_WORTH_LOADING, loss.blocks)
        if self._lists_caller:  # it has yet to publish the eviction
            return Loss(Cause.EVICTED, loss.blocks, loss.blocks)
        return loss

    def _is_usable(self, number: int) -> bool:
        entry = self._registry.listed.get(number)
        if entry is None:
            return False
        if entry.report.host.name in self._excluded:
            self._lists_caller |= entry.report.host == self._request.host
            return False
        if not entry.is_up:  # it may be cut off from this member alone
            self._is_partial = True
        is_near = self._any_zone or entry.report.host.zone == self._request.host.zone
        self._has_far_holder |= entry.serves_pulls and not is_near
        return entry.serves_pulls and is_near
