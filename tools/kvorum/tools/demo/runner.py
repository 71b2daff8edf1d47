"""Runs the demo: starts a cluster and two workers, asks questions, and kills a zone midway."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from typing import Final, TypeAlias

from kvorum.tools.demo import model, prompts
from kvorum.tools.demo.report import DemoReport, Row
from kvorum.tools.demo.workers import Worker, WorkerSpec
from kvorum.tools.errors import CommandError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings

EVERY_S: Final = 10.0

Progress: TypeAlias = Callable[[str], None]
"""Receives one progress message per call."""

ZONES: Final = 3
REPLICAS: Final = 2
_MEMORY_BYTES_MIN: Final = 256 << 20

_ARENA_TOKENS: Final = 4096
_START_S: Final = 3600.0  # includes the download
_ASK_S: Final = 300.0
_REPLICATE_S: Final = 30.0
_SHORT_MAIN: Final = 4
_SHORT_AFTER: Final = 2
_NEW_TOKENS: Final = 24
_SHORT_NEW_TOKENS: Final = 8


@contextlib.contextmanager
def reminders(
    progress: Callable[[str], None], what: str, every_s: float = EVERY_S
) -> Iterator[None]:
    """Report periodically that `what` is still running, so that it does not look hung."""
    over, began = threading.Event(), time.monotonic()

    def remind() -> None:
        while not over.wait(every_s):
            progress(f"still {what}, after {time.monotonic() - began:.0f} s")

    thread = threading.Thread(target=remind, name="kvorum-reminders", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    """Options of a demo run.

    Attributes:
        model: a Hugging Face model name, a directory, or "tiny".
        short: six questions with short answers instead of sixteen.
        seed: selects, per question, whether plain generation runs first.
        lookup_budget_s: the lookup budget; None for the client's default.
    """

    model: str = model.REAL
    short: bool = False
    seed: int = 1
    lookup_budget_s: float | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "model", model.ALIASES.get(self.model, self.model))

    @property
    def block_tokens(self) -> int:
        """Block size: small for unknown tokenizers, as the last partial block is never shared."""
        return {model.REAL: 128, model.TINY: 64}.get(self.model, 16)

    @property
    def main_questions(self) -> int:
        """Questions before a zone is killed."""
        return _SHORT_MAIN if self.short else prompts.MAIN_QUESTIONS

    @property
    def questions(self) -> tuple[str, ...]:
        """All questions in order."""
        if not self.short:
            return prompts.QUESTIONS
        return prompts.QUESTIONS[: _SHORT_MAIN + _SHORT_AFTER]

    @property
    def max_new_tokens(self) -> int:
        """Most tokens of an answer."""
        return _SHORT_NEW_TOKENS if self.short else _NEW_TOKENS


def run_demo(options: DemoOptions, progress: Progress = lambda _: None) -> DemoReport:
    """Run the demo and return its report.

    Raises:
        UsageError: a library is missing, or the model cannot be found.
        CommandError: a worker failed.
        KvorumError: the cluster could not be started.
    """
    began = time.perf_counter()
    model.check_installed()
    progress(f"starting {ZONES} zones and loading {options.model} in two workers")
    tiny = options.model == model.TINY
    token_bytes = 0 if tiny else model.kv_bytes_per_token(options.model)
    memory_bytes = max(_MEMORY_BYTES_MIN, _ARENA_TOKENS * token_bytes)
    settings = LocalSettings(zones=ZONES, memory_bytes=memory_bytes)
    with LocalCluster(settings) as cluster, _workers(options, cluster) as workers:
        for worker in workers:
            with reminders(progress, f"loading the model in {worker.spec.name}"):
                load_s = worker.started(_START_S)
            progress(f"{worker.spec.name} in zone {worker.spec.zone} is ready after {load_s:.1f} s")
        stage = _Session(options, workers, progress)
        for question in options.questions[: options.main_questions]:
            stage.ask(question)
        zone = stage.busiest_zone()
        killed = cluster.kill_zone(zone)
        progress(f"KILLED zone {zone} ({', '.join(killed)}), continuing")
        for question in options.questions[options.main_questions :]:
            stage.ask(question, after_zone_kill=True)
    return DemoReport(
        model="tiny random Llama" if tiny else options.model,
        random_weights=tiny,
        short=options.short,
        block_tokens=options.block_tokens,
        max_new_tokens=options.max_new_tokens,
        lookup_budget_s=options.lookup_budget_s,
        zone_killed=zone,
        processes_killed=killed,
        rows=tuple(stage.rows),
        seconds=time.perf_counter() - began,
    )


class _Session:
    """Sends questions to the workers in turn and records the results."""

    def __init__(self, options: DemoOptions, workers: list[Worker], progress: Progress) -> None:
        self.rows: list[Row] = []
        self._workers = workers
        self._progress = progress
        self._total = len(options.questions)
        self._order = random.Random(options.seed)  # noqa: S311  # an order, not a secret

    def ask(self, question: str, *, after_zone_kill: bool = False) -> None:
        """Send a question to the next worker; after the first one, wait for replication."""
        number = len(self.rows) + 1
        worker = self._workers[(number - 1) % len(self._workers)]
        answer = worker.ask(question, plain_first=self._order.random() < 0.5, timeout_s=_ASK_S)
        row = Row(
            number=number,
            question=question,
            worker=worker.spec.name,
            after_zone_kill=after_zone_kill,
            **asdict(answer),
        )
        self.rows.append(row)
        self._progress(
            f"{number}/{self._total} {row.worker}: {row.cached_tokens} of {row.prompt_tokens} "
            f"tokens cached, first token after {row.ttft_cached_s:.2f} s instead of "
            f"{row.ttft_plain_s:.2f} s, {'identical' if row.identical else 'DIFFERENT'}\n"
            f"    {question}\n    {' '.join(row.answer.split())}"
        )
        if number == 1:
            self._await_replicas(worker, question)

    def busiest_zone(self) -> str:
        """Return the zone that served the most bytes."""
        sent: Counter[str] = Counter()
        for row in self.rows:
            sent.update(row.bytes_by_zone)
        zones = sorted(sent, key=lambda zone: (-sent[zone], zone))
        return zones[0] if zones else self._workers[0].spec.zone

    def _await_replicas(self, worker: Worker, question: str) -> None:
        zones = worker.await_replicas(question, REPLICAS, _REPLICATE_S)
        if zones < REPLICAS:
            raise CommandError(
                f"after {_REPLICATE_S:g} s the stored blocks are in {zones} zones",
                limit=f"{REPLICAS} zones",
            )
        self._progress(
            f"its KV is stored in {zones} zones; the following questions fetch it from there"
        )


@contextlib.contextmanager
def _workers(options: DemoOptions, cluster: LocalCluster) -> Iterator[list[Worker]]:
    """Yield two workers in two zones, loading at the same time."""
    zones = sorted({member.zone for member in cluster.members})
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(
                Worker(
                    WorkerSpec(
                        name=f"worker-{number}",
                        zone=zone,
                        endpoints=cluster.endpoints,
                        model=options.model,
                        block_tokens=options.block_tokens,
                        max_new_tokens=options.max_new_tokens,
                        lookup_budget_s=options.lookup_budget_s,
                    )
                )
            )
            for number, zone in enumerate(zones[:2], start=1)
        ]
