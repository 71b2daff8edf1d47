"""`kvorum doctor --vllm`: one engine stores prompts, and after a restart the next must load them.

A hit is right if it gives the logprobs that the first engine had with its own prefix cache. All
prompts end in the same few tokens, so only the KV before those makes their logprobs differ. That
difference and the model's rounding set the tolerance, for any model and data type.

One more prompt goes through the connector's audit, which compares the KV itself.
"""

from __future__ import annotations

import contextlib
import math
import random
import secrets
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from kvorum.client.engines.shared.audit.kv_distance import TOLERANCES
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.core.errors import KvorumError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.doctor.machine import Finding, finding
from kvorum.tools.doctor.vllm_engine import CallHosts, Engine
from kvorum.tools.doctor.vllm_setup import Setup
from kvorum.tools.engine.process import EngineError
from kvorum.tools.engine.server import Completion
from kvorum.tools.plan.flags import spelled
from kvorum.tools.text import flag_of, format_size
from kvorum.v1.model_status import BUFFER_HINT

NAMESPACE_PREFIX: Final = "doctor-"
_TTL: Final = "6h"
"""Frees the blocks if the doctor is killed."""
_SINGLE_PROMPTS: Final = 3
_BURST_PROMPTS: Final = 16
_PROMPT_TOKENS_MAX: Final = 4_096
"""Unless a prompt of that length has too little KV for a rate."""
_PREFILL_S_MAX: Final = 3.0
"""Shortens all but the longest prompt on a slow engine."""
_TAIL_TOKENS: Final = 8
_TOKEN_IDS: Final = range(32, 256)
"""Ordinary tokens in any vocabulary."""
_ARENA_SHARE: Final = 0.25
"""Of the `room`, for the longest prompt, and again for all the others."""
_NOISE_FACTOR: Final = 3.0
_SHARE_SAME_KERNELS: Final = 0.02
_SHARE_OTHER_KERNELS: Final = 0.15
_SHARE_CONCLUSIVE: Final = 0.5
"""Shares of the distance between different prompts: two least tolerances, and the greatest."""
_RATE_BYTES_MIN: Final = 32 << 20
"""The time of a smaller transfer is mostly the fixed cost of a request."""
_RATE_MIN: Final = 1e6
"""The lowest that `kvorum plan` accepts."""
_REPORT: Final = "run the engine without Kvorum, and report this output"


class _Stored(NamedTuple):
    """A prompt on the first engine: computed, and then the reference for its hits."""

    tokens: list[int]
    computed: Completion
    reference: Completion

    @property
    def hit_tokens(self) -> int:
        """Its whole blocks, or fewer if vLLM's own hit is shorter, as with a draft model."""
        whole = len(self.tokens) - _TAIL_TOKENS
        return min(whole, self.reference.cached_tokens or whole)


class Timing(NamedTuple):
    """A typical prompt: the bytes of its hit, and its time to the first token with and without."""

    tokens: int
    hit_bytes: float
    hit_s: float
    prefill_s: float


@dataclass(slots=True)
class Result:
    """The findings, and the measured figures for JSON."""

    findings: list[Finding] = field(default_factory=list)
    figures: dict[str, Any] = field(default_factory=dict)


def prompt(number: int, blocks: int, block_tokens: int) -> list[int]:
    """Return whole blocks of random tokens, and the tail that all prompts have."""
    body = random.Random(number).choices(_TOKEN_IDS, k=blocks * block_tokens)  # noqa: S311  # no secret
    return [*body, *_TOKEN_IDS[-_TAIL_TOKENS:]]


def distance(one: Mapping[str, float], other: Mapping[str, float]) -> float:
    """Return the root mean square difference of two lists of top logprobs.

    A token that one list lacks counts as that list's last, which it cannot exceed.
    """
    if not (one and other) or None in (*one.values(), *other.values()):  # NaN in JSON
        return math.inf
    floors = min(one.values()), min(other.values())
    gaps = [one.get(token, floors[0]) - other.get(token, floors[1]) for token in {*one, *other}]
    result = math.hypot(*gaps) / math.sqrt(len(gaps))
    return math.inf if math.isnan(result) else result


def rates(timing: Timing, save_rate: float | None, gpus: int) -> tuple[Finding, dict[str, Any]]:
    """Return the finding about the rates, and their figures: None for those not measured."""
    tokens, hit_bytes, hit_s, prefill_s = timing
    prefill_rate = tokens / prefill_s
    flags = {"gpus": gpus, "prompt_tokens": tokens, "prefill_rate": max(prefill_rate, 1)}
    load_rate: float | None = None
    if hit_bytes < _RATE_BYTES_MIN:
        save_rate = None
        detail = (
            f"no load or save rate, because a hit has {format_size(hit_bytes)} and a measurement "
            f"needs {format_size(_RATE_BYTES_MIN)}"
        )
        remedy = (
            "raise --max-model-len, and the arenas if `room` warns; if a prefill already takes "
            f"about {_PREFILL_S_MAX:.0f} s, take the rates from `kvorum bench`"
        )
    else:
        load_rate = hit_bytes / hit_s
        flags["link_rate"] = max(load_rate, _RATE_MIN)
        detail = f"load {spelled('link_rate', load_rate)}"
        remedy = "an idle engine recomputes such prompts faster; see `kvorum bench`"
    if save_rate is not None:
        flags["node_rate"] = max(save_rate, _RATE_MIN)
        detail += f", save {spelled('link_rate', save_rate)}"
    detail += (
        f"; prefill {prefill_rate:.0f} tokens/s; for a prompt of {tokens} tokens, the first token "
        f"takes {hit_s:.3f} s with a hit and {prefill_s:.3f} s without"
    )
    figures = {
        "load_bytes_per_s": load_rate,
        "save_bytes_per_s": save_rate,
        "prefill_tokens_per_s": prefill_rate,
        "plan_flags": " ".join(f"{flag_of(x)} {spelled(x, value)}" for x, value in flags.items()),
    }
    passes = load_rate is not None and hit_s < prefill_s
    return finding("rates", detail, passes=passes, remedy=remedy, is_fatal=False), figures


def log_finding(line: str) -> Finding:
    """Judge a line that the connector has logged."""
    remedy = "see Troubleshooting in the vLLM guide"
    if "every request bypasses Kvorum: " in line:
        return Finding("connector", "fail", line, remedy)
    if "Kvorum loads hits through a buffer: " in line:
        return Finding("loads", "warn", line, BUFFER_HINT)
    if "Kvorum loads hits in place: " in line:
        return Finding("loads", "ok", line)
    return Finding("log", "warn", line, remedy)


def run(setup: Setup, progress: Callable[[str], None], call_hosts: CallHosts) -> Result:
    """Run the check. It leaves no process and no namespace, also if it is interrupted."""
    result, namespace = Result(list(setup.findings())), NAMESPACE_PREFIX + secrets.token_hex(4)
    with temporary_options(setup, namespace, progress, result.findings) as options:
        try:
            _Check(setup, options, result, progress, call_hosts).run()
        except (EngineError, KvorumError) as error:
            remedy = error.hint or "check that vLLM serves with these arguments; see the vLLM guide"
            result.findings.append(Finding("engine", "fail", error.message, remedy))
    result.findings[:] = (one._replace(detail=setup.redact(one.detail)) for one in result.findings)
    return result


@contextlib.contextmanager
def temporary_options(
    setup: Setup, namespace: str, progress: Callable[[str], None], findings: list[Finding]
) -> Iterator[Mapping[str, object]]:
    """Yield the connector's options. Then delete its files and namespace, and add that finding."""
    try:
        with tempfile.TemporaryDirectory(prefix="kvorum-doctor-") as directory:
            options = {**setup.options, **setup.cluster_options(Path(directory))}
            # These could conflict with the check's own TTL, or outlast its namespace.
            for name in ("idle_ttl_s", "adaptive_ttl", "shared_contexts"):
                options.pop(name, None)
            # Break-even would skip the loads that are to be checked; `_rates` compares instead.
            yield options | {"namespace": namespace, "ttl_s": _TTL, "break_even": False}
    finally:
        findings.append(_delete(setup, namespace, progress))


def room(connection: ConnectionOptions, namespace: str) -> tuple[int, str]:
    """Return the arena bytes that an engine's stores can use at least, and whose they are."""
    policy = run_admin(connection, lambda admin: admin.namespace(namespace)).policy
    if policy.locality == "host":
        hosts = run_admin(connection, lambda admin: admin.hosts())
        if arenas := [host.counters.get("arena_bytes", 0) for host in hosts if not host.problem]:
            return min(arenas), "host node"
    zones: dict[str, int] = {}
    with connection.observer() as observer:
        for node in observer.status():
            if node.error is None:
                zones[node.info.zone] = zones.get(node.info.zone, 0) + node.arena_bytes
    return min(zones.values(), default=0), "zone"


def _delete(setup: Setup, namespace: str, progress: Callable[[str], None]) -> Finding:
    try:
        run_admin(setup.connection, lambda admin: admin.delete(namespace))
    except KvorumError as error:
        remedy = f"run `kvorum namespace delete {namespace}`"
        progress(f"the namespace remains: {remedy}")  # an interrupted check has no report
        return Finding("namespace", "warn", f"{namespace} remains: {error.message}", remedy)
    return Finding("namespace", "ok", f"{namespace} is deleted")


class _Check:
    """The steps, which add to `result` as they go, so that a failure keeps the earlier ones."""

    def __init__(
        self,
        setup: Setup,
        options: Mapping[str, object],
        result: Result,
        progress: Callable[[str], None],
        call_hosts: CallHosts,
    ) -> None:
        self._setup = setup
        self._call_hosts = call_hosts
        self._options = options
        self._add = result.findings.append
        self._figures = result.figures
        self._progress = progress
        self._stored: list[_Stored] = []
        """The warm-up, the single prompts, the burst, and the longest prompt."""
        self._audited: list[int] = []

    def run(self) -> None:
        with self._engine(is_writer=True) as engine:
            self._store(engine)
            has_exact_reference = engine.has_own_cache and not self._setup.earlier
        with self._engine(is_writer=False) as engine:
            hits = self._load(engine)
            self._audit(engine)
        self._compare(hits, _SHARE_SAME_KERNELS if has_exact_reference else _SHARE_OTHER_KERNELS)

    @contextlib.contextmanager
    def _engine(self, *, is_writer: bool) -> Iterator[Engine]:
        model, namespace = self._setup.redact(self._setup.model), self._options["namespace"]
        release = self._setup.installation(is_writer=is_writer).description.release
        self._progress(f"{'starting' if is_writer else 'restarting'} vLLM {release} with {model}")
        engine = Engine(self._setup, self._options, self._call_hosts, is_writer=is_writer)
        self._call_hosts("start", namespace=namespace, release=release, is_writer=is_writer)
        try:
            with engine:
                yield engine.inspect()
        except EngineError:
            try:
                self._add_log(self._call_hosts("stop"))
            except EngineError as error:  # probably the cause of the first error
                self._add(Finding("engine", "fail", error.message, error.hint))
            raise
        finally:
            self._add_log(engine.log_lines())
        self._add_log(self._call_hosts("stop"))

    def _add_log(self, lines: Sequence[str]) -> None:
        for line in lines:
            self._add(log_finding(line))

    def _store(self, engine: Engine) -> None:
        block_tokens = int(engine.fields["block_tokens"])
        self._figures.update(format=engine.fields["format"], start_line=engine.start_line)
        self._add(Finding("start", "ok", engine.start_line))
        blocks_max = (engine.max_model_len - _TAIL_TOKENS - 1) // block_tokens
        if blocks_max < 1:
            raise EngineError(
                f"max_model_len is {engine.max_model_len}, but a block has {block_tokens} tokens",
                hint="raise --max-model-len: shorter prompts are never stored",
            )

        def store(number: int, blocks: int) -> _Stored:
            tokens = prompt(number, blocks, block_tokens)
            computed = engine.store(tokens)
            return _Stored(
                tokens, computed, engine.probe(tokens) if engine.has_own_cache else computed
            )

        self._stored.append(store(0, min(2, blocks_max)))
        warm, sample_blocks = engine.saves(), min(4, blocks_max)
        sample = store(1 << 30, sample_blocks)
        self._audited = sample.tokens
        block_bytes = max(engine.saves().size_bytes - warm.size_bytes, 1) / sample_blocks
        room_bytes, place = room(self._setup.connection, str(self._options["namespace"]))
        room_blocks = int(_ARENA_SHARE * room_bytes / block_bytes)
        count = _SINGLE_PROMPTS + _BURST_PROMPTS
        # Twice the minimum, because a hit loads only the last window or state.
        rate_blocks = math.ceil(2 * _RATE_BYTES_MIN / block_bytes)
        blocks = min(
            blocks_max // 2,
            max(_PROMPT_TOKENS_MAX // block_tokens, rate_blocks),
            int(_PREFILL_S_MAX / sample.computed.ttft_s * sample_blocks),
            room_blocks // count,
        )
        blocks = max(blocks, min(2, blocks_max, room_blocks // count), 1)
        count = min(count, max(room_blocks, _SINGLE_PROMPTS + 2))
        longest = max(min(blocks_max, room_blocks), 1)
        if longest < blocks_max or count < _SINGLE_PROMPTS + _BURST_PROMPTS:
            detail = f"the cluster limits the check to {count} prompts, and the longest to "
            detail += f"{longest * block_tokens} of {engine.max_model_len} tokens"
            needed = format_size(max(blocks_max, count) * block_bytes / _ARENA_SHARE)
            self._add(Finding("room", "warn", detail, f"use arenas of {needed} for each {place}"))
        self._progress(f"storing {count + 2} prompts, with a warm-up and a longest one")
        before = engine.saves()
        self._stored += [store(1 + at, blocks) for at in range(count)]
        after = engine.saves()
        self._stored.append(store(1 + count, longest))
        size_bytes = after.size_bytes - before.size_bytes
        save_rate = size_bytes / max(after.seconds - before.seconds, 1e-9)
        is_measurable = size_bytes / count >= _RATE_BYTES_MIN
        self._figures["save_bytes_per_s"] = save_rate if is_measurable else None
        total = engine.saves()
        self._add(
            finding(
                "store",
                f"{len(self._stored)} prompts, {format_size(total.size_bytes)}; "
                f"{total.unsaved_tokens:.0f} tokens were not saved",
                passes=not total.unsaved_tokens,
                remedy="see `kvorum status`, and the tenant's quota",
            )
        )

    def _load(self, engine: Engine) -> list[Completion]:
        """Check the hits' lengths, and return a completion of each prompt that ran alone."""
        warm_up, *others, longest = self._stored
        singles, burst = others[:_SINGLE_PROMPTS], others[_SINGLE_PROMPTS:]
        self._progress("loading them")
        engine.probe(_TOKEN_IDS[:_TAIL_TOKENS])  # the first step connects the ranks
        first, fetched = engine.probe(warm_up.tokens), engine.total("fetched_bytes")
        hits, detail, is_whole = self._send(engine, singles, 1)
        size_bytes = (engine.total("fetched_bytes") - fetched) / len(singles)
        remedy = "see the log lines in this report, and `kvorum status`"
        self._add(finding("restart", detail, passes=is_whole, remedy=remedy))
        if is_whole:
            self._rates(singles, hits, size_bytes)

        _, detail, is_whole = self._send(engine, burst, len(burst))
        self._add(finding("burst", detail, passes=is_whole, remedy=remedy))
        # A batch rounds differently. Alone, each prompt now hits the KV that the burst loaded.
        hits += [engine.probe(one.tokens) for one in burst]

        last, detail, is_whole = self._send(engine, [longest], 1)
        self._add(finding("longest prompt", detail, passes=is_whole, remedy=remedy))
        return [first, *hits, *last]

    def _audit(self, engine: Engine) -> None:
        if engine.fields.get("audit") != AuditMode.DOCTOR:
            detail = "the connector cannot compare this kind of KV"
            self._add(Finding("audit", "warn", detail, "see The audit in the vLLM guide"))
            return
        if (found := engine.audit(self._audited)) is None:
            self._add(Finding("audit", "warn", "no block was compared", "see `kvorum status`"))
            return
        tolerance = TOLERANCES[int(engine.fields["audit_bits"])]
        self._figures["audit_distances"] = {"closest": found.least, "farthest": found.greatest}
        self._add(
            finding(
                "audit",
                f"a recomputed block differs by {found}; the limits are "
                f"{tolerance.least} and {tolerance.greatest}",
                passes=not found.exceeds(tolerance),
                remedy="the audit would stop this engine; if the logprobs match, set the option "
                "audit to report, and report this output",
            )
        )

    def _send(
        self, engine: Engine, prompts: Sequence[_Stored], at_once: int
    ) -> tuple[list[Completion], str, bool]:
        """Return the prompts' completions, how much was restored, and whether that is all."""
        before, threads = engine.total("cached_tokens"), ThreadPoolExecutor(at_once)
        try:
            hits = list(threads.map(engine.probe, (one.tokens for one in prompts)))
        finally:  # after an interrupt, the requests end with the engine
            threads.shutdown(wait=False, cancel_futures=True)
        # After a partly failed load, only Kvorum's count leaves out what vLLM recomputed.
        loaded = int(engine.total("cached_tokens") - before)
        expected = sum(one.hit_tokens for one in prompts)
        pairs = zip(hits, prompts, strict=True)
        whole = sum(hit.cached_tokens >= one.hit_tokens for hit, one in pairs)
        detail = f"{whole} of {len(prompts)} hit in full; {loaded} of {expected} tokens loaded"
        return hits, detail, whole == len(prompts) and loaded >= expected

    def _rates(
        self, singles: Sequence[_Stored], hits: Sequence[Completion], size_bytes: float
    ) -> None:
        tokens, hit_s = len(singles[0].tokens), median(hit.ttft_s for hit in hits)
        prefill_s = median(one.computed.ttft_s for one in self._stored[1:-1])
        timing = Timing(tokens, size_bytes, hit_s, prefill_s)
        found, figures = rates(timing, self._figures["save_bytes_per_s"], self._setup.ranks)
        self._add(found)
        self._figures.update(figures)

    def _compare(self, hits: Sequence[Completion], share: float) -> None:
        references = [one.reference.top_logprobs for one in self._stored]
        unrelated = median(distance(*pair) for pair in pairwise(references))
        rounding = max(
            distance(one.computed.top_logprobs, one.reference.top_logprobs) for one in self._stored
        )
        tolerance = max(_NOISE_FACTOR * rounding, share * unrelated)
        is_conclusive = 0 < tolerance <= _SHARE_CONCLUSIVE * unrelated < math.inf
        pairs = zip(hits, references, strict=True)
        errors = [distance(hit.top_logprobs, own) for hit, own in pairs if hit.cached_tokens]
        wrong = sum(error > tolerance for error in errors)
        check, remedy = "logprobs", f"the loaded KV is wrong: {_REPORT}"
        if earlier := self._setup.earlier:
            release = earlier.description.release
            check, remedy = (
                f"logprobs with KV of vLLM {release}",
                "upgrade without compatible_release",
            )
        verdict = f"{wrong} of {len(errors)} hits differ from"
        if errors and not wrong:
            verdict = f"all {len(errors)} hits match"
        detail = (
            f"{verdict} vLLM's own; the largest distance is {max(errors, default=0):.2g} and the "
            f"tolerance {tolerance:.2g} (rounding causes {rounding:.2g}, another prompt "
            f"{unrelated:.2g})"
        )
        if not wrong and not is_conclusive:
            remedy = "the rounding of this model could hide wrong KV, so this proves little"
        self._add(
            finding(
                check,
                detail,
                passes=bool(errors) and not wrong and is_conclusive,
                remedy=remedy if errors else "no prompt hit; see the failures above",
                is_fatal=bool(wrong or not errors or earlier),
            )
        )
