"""The audit, as far as both routes share it: which hits, and what a result causes.

A route shortens a chosen hit, so that vLLM computes its last block or all of it, and compares that
KV with the cluster's where it would otherwise save it. docs/design/audit.md has the rules.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import time
from collections.abc import Iterable
from typing import Any, Final

from kvorum.client import Client
from kvorum.client.engines.connector.audit import REQUEST_KEY, AuditMode, AuditPolicy
from kvorum.client.engines.connector.audit_evidence import Evidence, Part
from kvorum.client.engines.connector.audit_link import AuditLink
from kvorum.client.engines.connector.hit_blocks import HitBlocks
from kvorum.client.engines.connector.kv_distance import TOLERANCES, Distance
from kvorum.client.engines.connector.settings import process_metrics
from kvorum.client.engines.vllm.request_state import Audit, RequestState
from kvorum.client.metrics import AuditResult, Unloaded
from kvorum.core.audit.ledger import EngineState, Ledger, Report
from kvorum.core.audit.rules import pause_ms
from kvorum.core.audit.stamps import ENGINE_MAX, Stamp

_LOG: Final = logging.getLogger("vllm.kvorum")

_DIFFERENCES: Final = "stored KV has repeatedly differed from what this engine computes"
_FAILURES: Final = {
    EngineState.PAUSED: f"{_DIFFERENCES}; it neither loads nor saves, and will try again",
    EngineState.FAULTY_READER: f"{_DIFFERENCES}, and other engines confirm that KV; "
    "it neither loads nor saves until a restart",
    EngineState.FAULTY_WRITER: "other engines agree that this engine stores wrong KV; "
    "it neither loads nor saves until a restart",
}


class Auditor:
    """The audits of one engine. Lookups call `ledger` and `delete` in their own threads.

    Attributes:
        is_enabled: False if the model has no layer that can be compared.
        engine: identifies this run of the engine in stamps and in the ledger.
        state: whether it may load and save.
        link: set by `connect`.
    """

    def __init__(self, mode: AuditMode, bits: int, *, is_enabled: bool) -> None:
        self.policy = AuditPolicy(mode)
        self.is_enabled = is_enabled
        self.engine = 1 + secrets.randbelow(ENGINE_MAX)
        self.state = EngineState.SERVING
        self.link: AuditLink | None = None
        self._tolerance = TOLERANCES[bits]
        self._is_advisory = mode is not AuditMode.STOP
        self._evidence = Evidence(self.engine)
        self._namespace = ""
        self._state_in_ledger = EngineState.SERVING
        self._has_suspect_cache = False
        self._own_pauses = 0
        self._paused_until_s = 0.0

    @property
    def must_stop(self) -> bool:
        """Whether the engine may neither load nor save."""
        return self.state is not EngineState.SERVING

    def connect(self, client: Client) -> None:
        """Follow the ledger of a client's namespace, instead of any earlier one."""
        self.close()
        name = f"{socket.gethostname()}:{os.getpid()}"
        self.link = AuditLink(client, Report(self.engine, name, is_advisory=self._is_advisory))
        self._evidence = Evidence(self.engine)
        self._namespace = client.namespace

    def close(self) -> None:
        """Stop following the ledger."""
        if self.link:
            self.link.close()

    def ledger(self, *, is_needed: bool) -> Ledger:
        """Return the latest ledger. If it is needed but still unknown, raise `UnavailableError`."""
        if self.link is None:
            return Ledger()
        return self.link.known_ledger() if is_needed else self.link.ledger

    def delete(self, blocks: HitBlocks, first_token: int) -> None:
        """Delete the removed blocks of a hit."""
        if self.link:
            self.link.delete(blocks, first_token)

    def refresh(self) -> bool:
        """Update `state`, and return whether new requests must not use the KV that vLLM has now."""
        if self.link and (ledger := self.link.ledger) is not self._evidence.ledger:
            if ledger.epoch != self._evidence.ledger.epoch:
                self._has_suspect_cache = True
                message = (
                    "Kvorum audits have removed KV; see `kvorum status`: namespace=%s epoch=%d"
                )
                _LOG.info(message, self._namespace, ledger.epoch)
            self._evidence.follow(ledger)
            states = (record.state for record in ledger.engines if record.engine == self.engine)
            self._state_in_ledger = next(states, EngineState.SERVING)
        self._update_state()
        has_suspect_cache = self._has_suspect_cache
        self._has_suspect_cache = False
        return has_suspect_cache

    def writer(self, lookup_epoch: int) -> str:
        """Return the writer name for a request's saves.

        Its KV is free of the removals that both its lookup and vLLM's own cache have applied.
        """
        return Stamp(self.engine, min(lookup_epoch, self._evidence.ledger.epoch)).writer

    def is_disputed(self, state: RequestState[Any]) -> bool:
        """Return whether a request's hit has a block that may be wrong."""
        if self._is_advisory or state.lookup is None or not self._evidence.has_doubts:
            return False
        return self._evidence.is_disputed(state.lookup.blocks())

    def observe_non_finite(self, state: RequestState[Any]) -> None:
        """Have the hit of a request with non-finite KV audited, since it may be the cause."""
        has_loaded = (state.start_tokens or 0) > state.local_tokens
        if state.lookup and has_loaded and self.is_enabled and not state.request.mm_features:
            self._evidence.doubt(state.lookup.blocks(), state.local_tokens)

    def consider_whole(self, state: RequestState[Any], end: int) -> bool:
        """Choose whether a request computes its whole hit, which ends at `end`."""
        if state.lookup is None or not self._may_audit(state, end):
            return False
        blocks, evidence = state.lookup.blocks, self._evidence
        has_doubts = not self._is_advisory and evidence.has_doubts
        if has_doubts and evidence.start_check(blocks(), time.monotonic()):
            state.audit = Audit(0, end, Unloaded.DISPUTED)
        elif self.policy.admit_whole(end, is_new=lambda: self._is_new(state, is_whole=True)):
            state.audit = Audit(0, end)
        return state.audit is not None

    def consider(self, state: RequestState[Any], start: int, end: int) -> None:
        """Choose whether a request computes the tokens from `start` to the `end` of its hit."""
        if start < state.local_tokens or not self._may_audit(state, end):
            return
        params = state.request.kv_transfer_params
        is_marked = isinstance(params, dict) and bool(params.get(REQUEST_KEY))

        def is_new() -> bool:
            return self._is_new(state, is_whole=start == 0)

        if self.policy.admit(end - start, is_marked=is_marked, is_new=is_new):
            state.audit = Audit(start, end)

    def shorten(self, state: RequestState[Any], hit_end: int) -> int:
        """Return the end of the tokens that a request loads."""
        chosen = state.audit
        if chosen is None or not state.local_tokens <= chosen.start < hit_end <= chosen.end:
            state.audit = None  # the hit has changed while the request waited
            return hit_end
        state.unloaded = chosen.reason
        return chosen.start

    def conclude(self, request_id: str, audit: Audit) -> None:
        """Act on an audit whose comparisons have ended."""
        blocks = audit.blocks
        differing, deciding = self._judge(audit)
        if blocks is None or deciding is None or (audit.has_gaps and differing is None):
            self.record(request_id, self._namespace, ())
            return
        is_repeated = False
        if differing is not None and not self._is_advisory:
            is_repeated = self._evidence.is_repeated(blocks, differing)
        if audit.start == 0:
            opinions = self._evidence.record_whole(blocks, audit.distances, differing)
        else:
            opinions = self._evidence.record_short(blocks, differing)
        if self.link and self.policy.mode is not AuditMode.DOCTOR:
            self.link.report(opinions, None if differing is None else blocks)
        layers = audit.distances[deciding]
        self.record(request_id, self._namespace, layers, is_repeated=is_repeated)

    def record(
        self, request_id: str, namespace: str, layers: Iterable[float], *, is_repeated: bool = False
    ) -> None:
        """Count an audit by the distances of its deciding block. An incomplete one has none."""
        if (distance := Distance.of(layers)) is None:
            process_metrics().record_audit(AuditResult.INCOMPLETE, has_failed=self._has_failed)
            return
        differs, had_failed = distance.exceeds(self._tolerance), self._has_failed
        if not is_repeated:
            self.policy.observe_result(differs=differs)
        if differs and not had_failed:
            message = (
                "Kvorum audit found a difference: request=%s; the distance is %s, the limit %s"
            )
            _LOG.warning(message, request_id, distance, self._tolerance)
            if not (self._is_advisory or is_repeated):
                self._has_suspect_cache = True
            if self._is_advisory and self._has_failed:
                message = "Kvorum audit failed: namespace=%s: %s; it continues"
                _LOG.error(message, namespace, _DIFFERENCES)
        self._update_state()
        result = AuditResult.DIFFERENCE if differs else AuditResult.MATCH
        process_metrics().record_audit(result, distance, has_failed=self._has_failed)

    @property
    def _has_failed(self) -> bool:
        return self.must_stop or (self._is_advisory and self.policy.has_failed)

    def _may_audit(self, state: RequestState[Any], end: int) -> bool:
        if not self.is_enabled or state.audit or state.preemptions or state.unknown_param:
            return False
        # Callers may name their media, so one could otherwise cause differences on purpose.
        return all(item.mm_position.offset >= end for item in state.request.mm_features)

    def _is_new(self, state: RequestState[Any], *, is_whole: bool) -> bool:
        lookup = state.lookup
        return lookup is not None and self._evidence.is_new(lookup.blocks(), is_whole=is_whole)

    def _judge(self, audit: Audit) -> tuple[Part | None, Part | None]:
        """Return the first differing part, and the part whose distances show the result.

        A part without its windows lacks the first layers, for which the tighter limit is meant.
        So by that limit it only extends a difference that follows it.
        """
        distances = {
            part: distance
            for part, layers in sorted(audit.distances.items())
            if (distance := Distance.of(layers))
        }
        most_groups = max((len(audit.groups[part]) for part in distances), default=0)
        first_beyond, matching = None, []
        for part, distance in distances.items():
            if not distance.exceeds(self._tolerance):
                first_beyond = None
                matching.append(part)
                continue
            if first_beyond is None or first_beyond.writer != part.writer:
                first_beyond = part
            has_all_layers = len(audit.groups[part]) == most_groups
            if has_all_layers or distance.greatest > self._tolerance.greatest:
                return first_beyond, part
        return None, max(matching, key=lambda part: distances[part].greatest, default=None)

    def _update_state(self) -> None:
        if self.state in (EngineState.FAULTY_READER, EngineState.FAULTY_WRITER):
            return  # also in the namespace of other weights
        now_s = time.monotonic()
        is_cut_off = self.link is None or self.link.is_cut_off
        if is_cut_off and not self._is_advisory and self.policy.has_failed:
            self._paused_until_s = now_s + pause_ms(self._own_pauses) / 1_000
            self._own_pauses += 1
            self.policy.forget_results()
        state = self._state_in_ledger
        if state is EngineState.SERVING and now_s < self._paused_until_s:
            state = EngineState.PAUSED
        if state is self.state:
            return
        self.state = state
        self.policy.forget_results()
        process_metrics().record_audit_state(has_failed=self.must_stop)
        ids = f"namespace={self._namespace} engine={self.engine:06x}"
        if self.must_stop:
            self._has_suspect_cache = True
            _LOG.error("Kvorum audit failed: %s: %s", ids, _FAILURES[state])
        else:
            _LOG.info("Kvorum loads and saves again after a failed audit: %s", ids)
