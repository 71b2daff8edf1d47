"""The demo's worker processes, each with a model and a client, and their pipe protocol.

Every call has a deadline, and a worker exits when its pipe closes, so neither side can hang.
"""

from __future__ import annotations

import logging
import math
import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias, TypeVar

from kvorum.tools.demo import model
from kvorum.tools.demo import prompts as script
from kvorum.tools.errors import CommandError

if TYPE_CHECKING:
    from kvorum.client import Client
    from kvorum.client.engines.transformers import CachedGenerator, Generation


Request: TypeAlias = "GenerateRequest | AwaitReplicas"
Reply: TypeAlias = "Started | GenerateResponse | ReplicaCount | Failure"

NAMESPACE: Final = "demo"
THREADS_MAX: Final = 8

_CONNECT_S: Final = 20.0
_FLUSH_S: Final = 60.0
_POLL_S: Final = 0.05
_WARM_TOKENS: Final = 256

_LOG: Final = logging.getLogger(__name__)

ReplyT = TypeVar("ReplyT")

_STOP_S: Final = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSpec:
    """A worker's configuration; see `DemoOptions`."""

    name: str
    zone: str
    endpoints: tuple[str, ...]
    model: str
    block_tokens: int
    max_new_tokens: int
    lookup_budget_s: float | None
    cache: Path | None = None


@dataclass(frozen=True, slots=True)
class GenerateRequest:
    """Answer a question twice: plainly and with the cache, in the order given."""

    question: str
    plain_first: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class GenerateResponse:
    """The reply to `GenerateRequest`; the fields are those of `kvorum.tools.demo.report.Row`."""

    prompt_tokens: int
    cached_tokens: int
    ttft_plain_s: float
    ttft_cached_s: float
    lookup_s: float
    fetch_s: float
    total_plain_s: float
    total_cached_s: float
    identical: bool
    answer: str
    bytes_by_zone: Mapping[str, int]
    reason: str | None


@dataclass(frozen=True, slots=True)
class AwaitReplicas:
    """Wait until every full block of a question's prompt is held by `zones` zones."""

    question: str
    zones: int
    timeout_s: float


@dataclass(frozen=True, slots=True)
class ReplicaCount:
    """The reply to `AwaitReplicas`: the fewest zones that hold one of the blocks."""

    zones: int


@dataclass(frozen=True, slots=True)
class Started:
    """A worker's first message, with the time that loading took."""

    load_s: float


@dataclass(frozen=True, slots=True)
class Failure:
    """A worker's last message after an error."""

    message: str
    trace: str


def worker_main(pipe: Connection, spec: WorkerSpec) -> None:
    """Run a worker: load the model, reach the cluster, and serve requests until the pipe closes."""
    # Ctrl-C reaches the whole process group; the parent stops its workers.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Set before importing torch: its threads spin by default, which takes CPU from the nodes.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    try:
        _serve(pipe, spec)
    except (EOFError, ConnectionError):  # the parent is gone
        return
    except Exception as error:  # noqa: BLE001  # the parent reports it
        pipe.send(Failure(f"{type(error).__name__}: {error}", traceback.format_exc()))


def _serve(pipe: Connection, spec: WorkerSpec) -> None:
    from kvorum.client import Client  # only workers need them
    from kvorum.client.engines.transformers import (
        CachedGenerator,
        GeneratorSettings,
        fingerprint_of,
    )
    from kvorum.client.engines.transformers.kv_cache import CacheShape, text_config

    began = time.perf_counter()
    language_model, tokenizer = _load(spec)
    fingerprint = fingerprint_of(language_model, tokenizer, block_tokens=spec.block_tokens)
    context_tokens = min(
        CacheShape.probe(language_model).tokens_max or math.inf,
        getattr(text_config(language_model), "max_position_embeddings", None) or math.inf,
    )
    prompts = script.prompts(tokenizer, context_tokens - spec.max_new_tokens)
    # The demo shows hits, also with a model so small that recomputing would be faster.
    settings = GeneratorSettings(lookup_budget_s=spec.lookup_budget_s, break_even=False)
    with (
        Client(
            spec.endpoints, namespace=NAMESPACE, fingerprint=fingerprint, zone=spec.zone
        ) as client,
        CachedGenerator(
            language_model, client, tokenizer=tokenizer, settings=settings
        ) as generator,
    ):
        client.connect(_CONNECT_S)
        server = WorkerServer(generator, client, prompts, spec.max_new_tokens)
        server.warm_up()
        pipe.send(Started(time.perf_counter() - began))
        while True:
            pipe.send(server.handle(pipe.recv()))


def _load(spec: WorkerSpec) -> tuple[Any, Any]:
    model.quiet_libraries()
    import torch  # heavy, and not for the parent

    # One worker computes at a time, and the nodes need a core only while they send.
    torch.set_num_threads(min(THREADS_MAX, torch.get_num_threads()))
    tokenizer, language_model = model.load(spec.model, spec.cache)
    return language_model, tokenizer


class WorkerServer:
    """Serves the requests of one worker."""

    def __init__(
        self,
        generator: CachedGenerator,
        client: Client,
        prompts: dict[str, list[int]],
        max_new_tokens: int,
    ) -> None:
        self._generator = generator
        self._client = client
        self._prompts = prompts
        self._max_new_tokens = max_new_tokens

    def warm_up(self) -> None:
        """Run the model once, so that measurements exclude its first allocations."""
        tokens = self._prompts[script.QUESTIONS[0]][:_WARM_TOKENS]
        self._generator.generate(tokens, max_new_tokens=2, cached=False)

    def handle(self, request: Request) -> Reply:
        """Return the reply to a request."""
        if isinstance(request, AwaitReplicas):
            return self._await_replicas(request)
        return self._ask(request)

    def _ask(self, request: GenerateRequest) -> GenerateResponse:
        tokens = self._prompts[request.question]
        if request.plain_first:
            plain = self._generate(tokens, cached=False)
            cached = self._generate(tokens, cached=True)
        else:
            cached = self._generate(tokens, cached=True)
            plain = self._generate(tokens, cached=False)
        prefix = cached.prefix
        reason = None if prefix is None else prefix.reason
        return GenerateResponse(
            prompt_tokens=cached.prompt_tokens,
            cached_tokens=cached.cached_tokens,
            ttft_plain_s=plain.ttft_s,
            ttft_cached_s=cached.ttft_s,
            lookup_s=0.0 if prefix is None else prefix.lookup_s,
            fetch_s=0.0 if prefix is None else prefix.fetch_s,
            total_plain_s=plain.total_s,
            total_cached_s=cached.total_s,
            identical=plain.tokens == cached.tokens,
            answer=(cached.text or "").strip(),
            bytes_by_zone={} if prefix is None else dict(prefix.bytes_by_zone),
            reason=None if reason is None else reason.name,
        )

    def _generate(self, tokens: list[int], *, cached: bool) -> Generation:
        result = self._generator.generate(
            tokens, max_new_tokens=self._max_new_tokens, cached=cached
        )
        # A background store would disturb the next measurement.
        if not self._generator.flush(_FLUSH_S):
            raise CommandError("blocks were not stored", limit=f"{_FLUSH_S:g} s")
        return result

    def _await_replicas(self, request: AwaitReplicas) -> ReplicaCount:
        tokens = self._prompts[request.question]
        extras = self._generator.key_extras()
        deadline = time.monotonic() + request.timeout_s
        while True:
            zones = min(len(block.zones) for block in self._client.stat(tokens, extras=extras))
            if zones >= request.zones or time.monotonic() >= deadline:
                return ReplicaCount(zones)
            time.sleep(_POLL_S)


class Worker:
    """The parent's view of one worker process, as a context manager."""

    def __init__(self, spec: WorkerSpec) -> None:
        self.spec = spec
        context = multiprocessing.get_context("spawn")
        self._pipe, child = context.Pipe()
        self._process = context.Process(
            target=worker_main, args=(child, spec), name=f"kvorum-{spec.name}", daemon=True
        )
        self._process.start()
        child.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is not None:
            # Do not wait for it to finish loading or computing.
            self._process.kill()
        self.close()

    def started(self, timeout_s: float) -> Started:
        """Wait until the worker has loaded its model and reached the cluster."""
        return self._receive(Started, timeout_s)

    def ask(self, question: str, *, plain_first: bool, timeout_s: float) -> GenerateResponse:
        """Let the worker answer a question twice."""
        self._send(GenerateRequest(question, plain_first))
        return self._receive(GenerateResponse, timeout_s)

    def await_replicas(self, question: str, zones: int, timeout_s: float) -> int:
        """Wait for `zones` copies of a prompt; return the number reached."""
        self._send(AwaitReplicas(question, zones, timeout_s))
        return self._receive(ReplicaCount, timeout_s + _STOP_S).zones

    def close(self) -> None:
        """Stop the process, killing it after a timeout."""
        self._pipe.close()
        self._process.join(_STOP_S)
        if self._process.is_alive():
            self._process.kill()
            self._process.join(_STOP_S)

    def _send(self, request: Request) -> None:
        try:
            self._pipe.send(request)
        except ConnectionError:
            raise self._ended() from None

    def _ended(self) -> CommandError:
        self._process.join(_STOP_S)
        return CommandError(f"{self.spec.name} exited with status {self._process.exitcode}")

    def _receive(self, kind: type[ReplyT], timeout_s: float) -> ReplyT:
        """Return the next reply.

        Raises:
            CommandError: the worker failed, exited, or timed out.
        """
        try:
            reply = self._pipe.recv() if self._pipe.poll(timeout_s) else None
        except (EOFError, ConnectionError):
            raise self._ended() from None
        if reply is None:
            raise CommandError(f"{self.spec.name} did not respond", limit=f"{timeout_s:g} s")
        if isinstance(reply, Failure):
            _LOG.error("worker failed, worker=%s\n%s", self.spec.name, reply.trace)
            raise CommandError(f"{self.spec.name} failed: {reply.message}")
        if not isinstance(reply, kind):
            raise CommandError(f"{self.spec.name} replied with {reply!r}")
        return reply
