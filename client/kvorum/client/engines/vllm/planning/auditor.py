"""The audit: which hits it takes, and what a result causes.

The scheduler shortens a chosen hit, so that vLLM computes its last block or all of it. The workers
compare that KV with the cluster's instead of saving it. docs/design/audit.md has the rules.
"""

from __future__ import annotations

import itertools
import logging
import os
import secrets
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvorum.client import Client
from kvorum.client.engines.shared.audit.evidence import Evidence, Part
from kvorum.client.engines.shared.audit.exposure import Exposure
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.audit.kv_distance import TOLERANCES, Distance
from kvorum.client.engines.shared.audit.link import AuditLink
from kvorum.client.engines.shared.audit.quarantine import Quarantine, audit_extent
from kvorum.client.engines.shared.audit.sampler import REQUEST_KEY, AuditMode, AuditPolicy
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.provenance.transfer_params import params_of
from kvorum.client.engines.vllm.request_state import Audit, Lookup, RequestState
from kvorum.client.monitoring.metrics import AuditResult, Unloaded
from kvorum.core import limits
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


class Screening(NamedTuple):
    """What is left of a hit, the keys of its other blocks, and its `Lookup.suspects`."""

    blocks: HitBlocks
    unusable: set[bytes]
    suspects: Sequence[int]


class Auditor:
    """The audits of one engine. Lookups call `ledger` and `screen` in their own threads.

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
        self._quarantine = Quarantine(self.engine)
        self._exposure = Exposure(self.engine)
        self._namespace = ""
        self._state_in_ledger = EngineState.SERVING
        self._has_suspect_cache = False
        self._earlier_resets = 0
        self._own_pauses = 0
        self._paused_until_s = 0.0

    @property
    def must_stop(self) -> bool:
        """Whether the engine may neither load nor save."""
        return self.state is not EngineState.SERVING

    @property
    def resets(self) -> int:
        """Grows when the namespace is invalidated or deleted."""
        return self._earlier_resets + (self.link.resets if self.link else 0)

    @property
    def is_watching(self) -> bool:
        """Whether `resets` is current."""
        return self.link is not None and self.link.is_watching

    def connect(self, client: Client) -> None:
        """Follow the ledger of a client's namespace, instead of any earlier one."""
        self.close()
        self._earlier_resets = self.resets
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

    def screen(self, request: Request, blocks: HitBlocks, ledger: Ledger) -> Screening:
        """Delete the removed blocks of a hit, and find those that need an audit. It blocks."""
        quarantine, keys = self._quarantine, set(blocks.keys)
        if self.link and (unknown := quarantine.unknown(blocks, ledger)):
            quarantine.observe_matches(self.link.find_matches(unknown), are_shared=True)
        self._share_matches(blocks, ledger)
        end_max = self._auditable_tokens(request)
        unverifiable = [
            at for at in quarantine.suspects(blocks, ledger) if blocks.ends[at] > end_max
        ]
        if removed := blocks.removed(ledger, [*quarantine.wrong(blocks, ledger), *unverifiable]):
            if self.link:
                self.link.delete(blocks, removed)
            blocks = blocks.without(removed)
        suspects = self._suspects(blocks, ledger)
        if not suspects:  # only windows can be unverified then, and the hit may end at one
            blocks = blocks.without(quarantine.unverified(blocks, ledger))
        return Screening(blocks, keys.difference(blocks.keys), suspects)

    def is_outdated(self, lookup: Lookup[Any]) -> bool:
        """Return whether an audit has decided on a suspect since a lookup."""
        if not lookup.suspects:
            return False
        blocks, ledger = lookup.blocks(), self.ledger(is_needed=False)
        is_wrong = bool(self._quarantine.wrong(blocks, ledger))
        return is_wrong or self._suspects(blocks, ledger) != lookup.suspects

    def observe_load(self, lookup: Lookup[Any]) -> None:
        """Record that a hit enters vLLM's own caches."""
        self._exposure.add(lookup.blocks())
        ledger = self._evidence.ledger
        if lookup.epoch < ledger.epoch and self._exposure.is_affected(ledger, lookup.epoch):
            self._has_suspect_cache = True  # which undoes the load before its request runs

    def refresh(self) -> bool:
        """Update `state`, and return whether new requests must not use the KV that vLLM has now."""
        if self.link and (ledger := self.link.ledger) is not self._evidence.ledger:
            if ledger.epoch != self._evidence.ledger.epoch:
                if self._exposure.is_affected(ledger, self._evidence.ledger.epoch):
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
        if has_suspect_cache:
            self._exposure.clear()
        return has_suspect_cache

    def writer(self, lookup_epoch: int) -> str:
        """Return the writer name for a request's saves.

        Its KV is free of the removals that both its lookup and vLLM's own cache have applied.
        """
        return Stamp(self.engine, min(lookup_epoch, self._evidence.ledger.epoch)).writer

    def writers(self, lookup: Lookup[Any], blocks: range) -> Iterator[tuple[range, str]]:
        """Divide consecutive blocks of one chain by the writer name for their saves.

        A second copy of a block keeps the first one's epoch, so that it counts as no replacement.
        """
        epochs = lookup.blocks().epochs.tolist() if lookup.epoch else []

        def writer_of(index: int) -> str:
            is_copy = index < len(epochs)
            return self.writer(min(epochs[index], lookup.epoch) if is_copy else lookup.epoch)

        for writer, run in itertools.groupby(blocks, writer_of):
            indices = list(run)
            yield range(indices[0], indices[-1] + 1), writer

    def marks_replacements(self, lookup: Lookup[Any]) -> bool:
        """Return whether a block with a request's stamp outdates the older blocks after it.

        A save must then keep what the cluster has, even if a late lookup has missed that.
        """
        return self._evidence.ledger.last_unlisted(lookup.epoch) > 0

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

    def consider_suspects(self, state: RequestState[Any]) -> bool:
        """Choose whether a request computes its prompt, to verify the suspects of its hit."""
        lookup = state.lookup
        if lookup is None or not lookup.suspects or not self._may_audit(state, 0):
            return False
        if not self._quarantine.start_audit(lookup.suspects, time.monotonic()):
            return False
        ledger, end_max = self.ledger(is_needed=False), self._auditable_tokens(state.request)
        end, window_ends = audit_extent(lookup.blocks(), ledger, lookup.suspects, end_max)
        state.audit = Audit(0, end, Unloaded.DISPUTED, lookup.suspects, window_ends)
        return True

    def is_verifying(self, lookup: Lookup[Any] | None) -> bool:
        """Return whether a running audit has the first suspect of a hit."""
        if lookup is None or not lookup.suspects:
            return False
        return self._quarantine.is_audited(lookup.suspects, time.monotonic())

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
        is_marked = bool(params_of(state.request).get(REQUEST_KEY))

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
        wrong = None if blocks is None else self._verify(blocks, audit, differing)
        if blocks is None or deciding is None or (audit.has_gaps and differing is None):
            self.record(request_id, self._namespace, ())
            return
        layers = audit.distances[deciding]
        # The ledger has room for few findings, and needs no further one against a faulty writer.
        listed = blocks.select([finding.block for finding in self._evidence.ledger.findings])
        if wrong is not None and wrong not in listed:
            self.record(request_id, self._namespace, layers, is_repeated=True)
            return
        is_repeated = wrong is not None
        if differing is not None and not (self._is_advisory or is_repeated):
            is_repeated = self._evidence.is_repeated(blocks, differing)
        if audit.start == 0:
            opinions = self._evidence.record_whole(blocks, audit.distances, differing)
        else:
            opinions = self._evidence.record_short(blocks, differing)
        if self.link and self.policy.mode is not AuditMode.DOCTOR:
            self.link.report(opinions, None if differing is None else blocks)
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
        return end <= self._auditable_tokens(state.request)

    def _auditable_tokens(self, request: Request) -> int:
        """Return the leading tokens of a prompt that an audit can compare."""
        if not self.is_enabled:
            return 0
        # Callers may name their media, so one could otherwise cause differences on purpose.
        offsets = (item.mm_position.offset for item in request.mm_features)
        return min(offsets, default=limits.PROMPT_TOKENS_MAX)

    def _suspects(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        ids: list[int] = blocks.ids[self._quarantine.suspects(blocks, ledger)].tolist()
        return ids

    def _verify(self, blocks: HitBlocks, audit: Audit, differing: Part | None) -> int | None:
        """Apply an audit to the faulty writers' blocks; return the first one that it deletes."""
        quarantine, ledger = self._quarantine, self.ledger(is_needed=False)
        matching = [
            part
            for part, layers in audit.distances.items()
            if (differing is None or part.start < differing.start)
            and (distance := Distance.of(layers))
            and not distance.exceeds(self._tolerance)
        ]
        quarantine.observe_agreement([part.writer for part in matching], ledger)
        if audit.start:
            return None
        quarantine.observe_matches([block for part in matching for block in audit.ids[part]])
        self._share_matches(blocks, ledger)
        wrong = quarantine.end_audit(blocks, ledger, audit.suspects, differing)
        audit.has_deleted = wrong is not None
        if self.link and wrong is not None:
            self.link.delete(blocks, blocks.removed(ledger, [wrong]), waits=False)
        return wrong

    def _share_matches(self, blocks: HitBlocks, ledger: Ledger) -> None:
        if self.link and (ids := self._quarantine.take_unshared(blocks, ledger)):
            self.link.send_matches(
                ids, ledger.faulty_writers().intersection(blocks.writers.tolist())
            )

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
        counts = (len(audit.groups[part]) for part in distances)
        most_groups = audit.all_groups or max(counts, default=0)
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
