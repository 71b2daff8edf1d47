"""Why engines load hits through a buffer, as far as they have reported that to this member."""

from __future__ import annotations

from typing import Final

from kvorum.core.audit.ledger import ACTIVE_S
from kvorum.v1 import usage_pb2

REASONS_MAX: Final = 1_024
"""So that all fit in a node's status."""


class BufferReasons:
    """The reasons are not replicated, so they expire: a later report may go to another member."""

    def __init__(self) -> None:
        # The reason and its Unix time, by tenant, namespace and engine; least recent first.
        self._reasons: dict[tuple[str, str, int], tuple[str, int]] = {}

    def record(self, tenant: str, request: usage_pb2.ReportUsageRequest, now_ms: int) -> None:
        """Replace or remove the reason of a report's engine."""
        engine = tenant, request.namespace, request.engine.id
        self._reasons.pop(engine, None)
        if request.engine.buffer_reason and not request.engine.has_stopped:
            self._reasons[engine] = request.engine.buffer_reason, now_ms
            if len(self._reasons) > REASONS_MAX:
                del self._reasons[next(iter(self._reasons))]

    def find(self, tenant: str, namespace: str, engine: int, now_ms: int) -> str:
        """Return an engine's current reason; empty for none."""
        reason, reported_ms = self._reasons.get((tenant, namespace, engine), ("", 0))
        return reason if now_ms - reported_ms <= ACTIVE_S * 1000 else ""
