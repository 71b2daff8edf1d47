"""The demo's worker processes, each with a model and a client, and their pipe protocol.

A worker's first message is the time that loading took. A request is then a method of its
`WorkerServer` with the arguments, and the reply is the result.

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
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from kvorum.tools.demo import model
from kvorum.tools.demo import prompts as script
from kvorum.tools.demo.report import Measurement
from kvorum.tools.errors import CommandError

if TYPE_CHECKING:
    from kvorum.client import Client
    from kvorum.client.engines.transformers import CachedGenerator, Generation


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
        pipe.send(time.perf_counter() - began)
        while True:
            request = pipe.recv()
            pipe.send(request(server))


def _load(spec: WorkerSpec) -> tuple[Any, Any]:
    model.quiet_libraries()
    import torch  # heavy, and not for the parent

    # One worker computes at a time, and the nodes need a core only while they send.
    torch.set_num_threads(min(THREADS_MAX, torch.get_num_threads()))
    tokenizer, language_model = model.load(spec.model)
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

    def ask(self, question: str, *, plain_first: bool) -> Measurement:
        """Answer a question twice: plainly and with the cache, in the order given."""
        tokens = self._prompts[question]
        if plain_first:
            plain = self._generate(tokens, cached=False)
            cached = self._generate(tokens, cached=True)
        else:
            cached = self._generate(tokens, cached=True)
            plain = self._generate(tokens, cached=False)
        prefix = cached.prefix
        reason = None if prefix is None else prefix.reason
        return Measurement(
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

    def await_replicas(self, question: str, zones: int, timeout_s: float) -> int:
        """Wait until `zones` zones hold each block of a prompt; return the fewest that hold one."""
        tokens = self._prompts[question]
        extras = self._generator.key_extras()
        deadline = time.monotonic() + timeout_s
        while True:
            held = min(len(block.zones) for block in self._client.stat(tokens, extras=extras))
            if held >= zones or time.monotonic() >= deadline:
                return held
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

    def started(self, timeout_s: float) -> float:
        """Wait until the worker has loaded its model and reached the cluster; return its time."""
        return self._receive(float, timeout_s)

    def ask(self, question: str, *, plain_first: bool, timeout_s: float) -> Measurement:
        """Let the worker answer a question twice."""
        self._send(partial(WorkerServer.ask, question=question, plain_first=plain_first))
        return self._receive(Measurement, timeout_s)

    def await_replicas(self, question: str, zones: int, timeout_s: float) -> int:
        """Wait for `zones` copies of a prompt; return the number reached."""
        wait = WorkerServer.await_replicas
        self._send(partial(wait, question=question, zones=zones, timeout_s=timeout_s))
        return self._receive(int, timeout_s + _STOP_S)

    def close(self) -> None:
        """Stop the process, killing it after a timeout."""
        self._pipe.close()
        self._process.join(_STOP_S)
        if self._process.is_alive():
            self._process.kill()
            self._process.join(_STOP_S)

    def _send(self, request: Callable[[WorkerServer], object]) -> None:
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
