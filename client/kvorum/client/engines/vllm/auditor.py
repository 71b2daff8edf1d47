"""The audit, as far as both routes share it: which layers and hits, and what a result causes.

A route shortens a chosen hit, so that vLLM computes its last block, and compares that block with
the cluster's where it would otherwise save it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from vllm.logger import init_logger

from kvorum.client.engines.connector import audit
from kvorum.client.engines.connector.audit import AuditMode, AuditPolicy
from kvorum.client.engines.connector.kv_distance import TOLERANCES, Distance
from kvorum.client.engines.connector.settings import process_metrics
from kvorum.client.engines.vllm.precision import arithmetic_bits, audited_layers
from kvorum.client.engines.vllm.request_state import Audit, RequestState
from kvorum.client.metrics import AuditResult, Unloaded

__all__ = ["FAILURE", "Auditor", "arithmetic_bits", "audited_layers"]

_LOG: Final = init_logger("vllm.kvorum")

FAILURE: Final = (
    f"in {audit.DIFFERENCES_MAX} recent audits, "
    "the stored KV differed from what this engine computes"
)


class Auditor:
    """The audits of one engine.

    Attributes:
        is_enabled: False if the model has no layer that can be compared.
        must_stop: whether the engine may no longer load or save. It stays True.
    """

    def __init__(self, mode: AuditMode, bits: int, *, is_enabled: bool) -> None:
        self.policy = AuditPolicy(mode)
        self.is_enabled = is_enabled
        self.must_stop = False
        self._tolerance = TOLERANCES[bits]

    def consider(self, state: RequestState[Any], start: int, end: int) -> None:
        """Choose whether a request computes the tokens from `start` to the `end` of its hit."""
        request = state.request
        if not self.is_enabled or state.audit or state.preemptions or start < state.local_tokens:
            return
        # Callers may name their media, so one could otherwise cause differences on purpose.
        if any(item.mm_position.offset < end for item in request.mm_features):
            return
        params = request.kv_transfer_params
        is_marked = isinstance(params, dict) and bool(params.get(audit.REQUEST_KEY))
        if self.policy.admit(end - start, is_marked=is_marked):
            state.audit = Audit(start, end)

    def shorten(self, state: RequestState[Any], hit_end: int) -> int:
        """Return the end of the tokens that a request loads."""
        chosen = state.audit
        if chosen is None or not state.local_tokens <= chosen.start < hit_end <= chosen.end:
            state.audit = None  # the hit has changed while the request waited
            return hit_end
        state.unloaded = Unloaded.AUDIT
        return chosen.start

    def record(self, request_id: str, namespace: str, layers: Iterable[float]) -> None:
        """Act on the distances of one audit. There are none if the block could not be fetched."""
        if self.must_stop:
            return
        had_failed = self.policy.has_failed
        if (distance := Distance.of(layers)) is None:
            process_metrics().record_audit(AuditResult.INCOMPLETE, has_failed=had_failed)
            return
        differs = distance.exceeds(self._tolerance)
        self.policy.observe_result(differs=differs)
        result = AuditResult.DIFFERENCE if differs else AuditResult.MATCH
        process_metrics().record_audit(result, distance, has_failed=self.policy.has_failed)
        if had_failed or not differs:
            return
        message = "Kvorum audit found a difference: request=%s; the distance is %s, the limit %s"
        _LOG.warning(message, request_id, distance, self._tolerance)
        if self.policy.has_failed:
            self.must_stop = self.policy.mode is AuditMode.STOP
            action = "neither loads nor saves until a restart" if self.must_stop else "continues"
            _LOG.error("Kvorum audit failed: namespace=%s: %s; it %s", namespace, FAILURE, action)
