"""Why engines load hits through a buffer, as far as they have reported that to this member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.core.audit.ledger import ACTIVE_S
from kvorum.v1 import usage_pb2

REASONS_MAX: Final = 1_024
"""So that all fit in a node's status."""


class _Reason(NamedTuple):
    """A reason, and the report that had it."""

    text: str
    unix_ms: int
    reporter: bytes
    sequence: int


class BufferReasons:
    """The reasons are not replicated, and an engine's next report may go to another member.

    So a reason ends once the replicated usage has a later report of its engine, or else expires.
    """

    def __init__(self) -> None:
        # By tenant, namespace and engine; least recent first.
        self._reasons: dict[tuple[str, str, int], _Reason] = {}

    def record(self, tenant: str, request: usage_pb2.ReportUsageRequest, now_ms: int) -> None:
        """Replace or remove the reason of a report's engine."""
        engine, text = (tenant, request.namespace, request.engine.id), request.engine.buffer_reason
        self._reasons.pop(engine, None)
        if text and not request.engine.has_stopped:
            self._reasons[engine] = _Reason(text, now_ms, request.reporter, request.sequence)
            if len(self._reasons) > REASONS_MAX:
                del self._reasons[next(iter(self._reasons))]

    def find(
        self,
        tenant: str,
        namespace: str,
        engine: int,
        now_ms: int,
        is_recorded: Callable[[str, bytes, int], bool],
    ) -> str:
        """Return an engine's current reason; empty for none. `is_recorded` is that of billing."""
        reason = self._reasons.get((tenant, namespace, engine))
        if reason is None or now_ms - reason.unix_ms > ACTIVE_S * 1000:
            return ""
        return "" if is_recorded(tenant, reason.reporter, reason.sequence + 1) else reason.text
