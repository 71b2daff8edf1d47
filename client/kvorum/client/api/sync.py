"""`Client`, the public blocking API.

Lookups, fetches, views and stores first try the fast path in the caller's thread. Everything else
runs on an `AsyncClient` in a background thread.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import weakref
from collections.abc import Coroutine, Sequence
from concurrent.futures import CancelledError, Future
from pathlib import Path
from typing import Any, Final, Self, TypeVar

from kvorum.client.api.client import AsyncClient
from kvorum.client.buffers.tensors import Into, Kv
from kvorum.client.config.policy import Consistency, NamespacePolicy
from kvorum.client.config.settings import DEFAULT_SETTINGS, ClientSettings, Tls
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.blocking.fetch import BlockingFetches
from kvorum.client.ops.blocking.lookup import BlockingLookups
from kvorum.client.ops.blocking.store import BlockingStores
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall
from kvorum.client.ops.remote_hits import may_extend
from kvorum.client.ops.view import view_shared
from kvorum.client.types.results import (
    BlockStat,
    Deletion,
    Fetched,
    Hit,
    KvView,
    Pinned,
    StoreResult,
)
from kvorum.client.types.topology import NodeStatus, Topology
from kvorum.core import error_fields, limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.tokens import Tokens
from kvorum.system.forks import ForkState

_LOG: Final = logging.getLogger(__name__)

T = TypeVar("T")

_START_S: Final = 10.0
_CLOSE_S: Final = 5.0
_LINGER_S: Final = 0.01
"""gRPC completes a cancelled call later. If its loop has closed, another loop logs an error."""


def _log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore gRPC's failure to deliver a late event to the loop of a client that has closed."""
    is_grpc = "PollerCompletionQueue" in context["message"]
    if not is_grpc or str(context.get("exception")) != "Event loop is closed":
        loop.default_exception_handler(context)


class _LoopThread:
    """Runs an event loop in a thread, and closes the client when the loop stops."""

    def __init__(self, core: AsyncClient) -> None:
        self._core = core
        self._pid = os.getpid()
        self._ready = threading.Event()
        self._lock = threading.Lock()
        self._ended = False
        self._calls: dict[Future[Any], Coroutine[Any, Any, Any]] = {}
        self._loop: asyncio.AbstractEventLoop
        self._stopping: asyncio.Event
        self._thread = threading.Thread(target=self._run, name="kvorum-client", daemon=True)
        self._thread.start()
        if not self._ready.wait(_START_S):
            raise UnavailableError("the client's thread did not start", limit=f"{_START_S:g} s")

    def _run(self) -> None:
        try:
            asyncio.run(self._main())
        finally:
            with self._lock:
                self._ended = True
            for future, call in list(self._calls.items()):
                future.cancel()  # the loop stopped before running it
                call.close()

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(_log_loop_error)
        self._stopping = asyncio.Event()
        self._ready.set()
        await self._stopping.wait()
        try:
            async with asyncio.timeout(_CLOSE_S):
                await self._core.close()
                if calls := asyncio.all_tasks() - {asyncio.current_task()}:
                    # they fail by themselves now that the channels are closed
                    await asyncio.wait(calls)
                await asyncio.sleep(_LINGER_S)
        except TimeoutError:
            _LOG.warning("client did not close in time: limit_s=%g", _CLOSE_S)

    def submit(self, call: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine; raises `UnavailableError` if the loop has stopped."""
        with self._lock:
            if self._ended:
                call.close()
                raise UnavailableError("the client was closed during the call")
            future = asyncio.run_coroutine_threadsafe(call, self._loop)
            self._calls[future] = call
        future.add_done_callback(self._forget)
        return future

    def _forget(self, future: Future[Any]) -> None:
        self._calls.pop(future, None)

    def stop(self) -> None:
        """Close the client and stop the thread; does nothing in a forked child."""
        if os.getpid() != self._pid or not self._thread.is_alive():
            return
        self._loop.call_soon_threadsafe(self._stopping.set)
        # a finalizer may run on the loop's thread
        if threading.current_thread() is not self._thread:
            self._thread.join(2 * _CLOSE_S)


class Client:
    """Blocking client for one namespace and fingerprint; `AsyncClient` documents every argument.

    It is thread-safe. In a forked child every call raises; see docs/guides/environments.md.
    Use it as a context manager or call `close`; otherwise it is closed when it is garbage-collected
    or the process exits. Entering waits up to `connect_wait_s` for the connection.
    """

    def __init__(  # noqa: PLR0913  # keyword-only
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        namespace: str,
        fingerprint: Fingerprint,
        zone: str | None = None,
        token: str | Path | None = None,
        tls: Tls | None = None,
        policy: NamespacePolicy | None = None,
        create: bool = True,
        part: int = 0,
        writer: str | None = None,
        settings: ClientSettings = DEFAULT_SETTINGS,
    ) -> None:
        self.core = AsyncClient(
            endpoints,
            namespace=namespace,
            fingerprint=fingerprint,
            zone=zone,
            token=token,
            tls=tls,
            policy=policy,
            create=create,
            part=part,
            writer=writer,
            settings=settings,
        )
        self._lookups = BlockingLookups(self.core.operations)
        self._fetches = BlockingFetches(self.core.operations)
        self._stores = BlockingStores(self.core.operations)
        self._forks = ForkState.count
        self._open = True
        self._runner = _LoopThread(self.core)
        # Not `self.close`, whose reference would keep the client alive forever.
        self._stop = weakref.finalize(self, self._runner.stop)

    def _check_usable(self) -> None:
        if not self._open or self._forks != ForkState.count:
            raise InvalidArgumentError(
                "the client is closed or was created in another process",
                field=error_fields.CLIENT,
                hint="create a new client in this process",
            )

    def submit(self, call: Coroutine[Any, Any, T]) -> Future[T]:
        """Internal: start a coroutine on the client's loop."""
        try:
            self._check_usable()
        except InvalidArgumentError:
            call.close()
            raise
        return self._runner.submit(call)

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Internal: run a coroutine on the client's loop; its own deadline bounds the wait."""
        running = self.submit(call)
        try:
            return running.result()
        except CancelledError:
            raise UnavailableError("the client was closed during the call") from None
        finally:
            running.cancel()  # stop the call if the wait was interrupted

    @property
    def namespace(self) -> str:
        """Name of the namespace."""
        return self.core.namespace

    @property
    def fingerprint(self) -> Fingerprint:
        """Identity of the computation whose KV this client reads and writes."""
        return self.core.fingerprint

    def connect(self, timeout_s: float = 5.0) -> None:
        """Connect to the cluster and open the namespace."""
        self.run(self.core.connect(timeout_s))

    def lookup(
        self,
        tokens: Tokens,
        *,
        extras: KeyExtras | str | bytes | None = None,
        budget_s: float | None = None,
        lease_s: float = limits.LEASE_S_DEFAULT,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
    ) -> Hit:
        """Find the longest prefix of `tokens` that the cluster holds."""
        call = self.core.preparation.lookup(tokens, budget_s, lease_s, consistency, extras)
        return self.run_lookup(call)

    def run_lookup(self, call: LookupCall) -> Hit:
        """Internal: run a validated lookup."""
        self._check_usable()
        hit = self._lookups.lookup(call) if call.blocks else None
        if (
            hit is not None
            and hit.reason is not None
            and may_extend(self.core.operations.meta, hit)
        ):
            call.local_hit = hit
            hit = self._lookups.extend(call, hit)
        if hit is None:
            return self.run(self.core.finish_lookup(call))
        return self.core.operations.record_lookup(call, hit)

    def fetch(
        self,
        hit: Hit,
        *,
        into: Into | None = None,
        deadline_s: float | None = None,
        layers: tuple[int, int] | None = None,
    ) -> Fetched:
        """Read the blocks of a hit."""
        return self.run_fetch(self.core.preparation.fetch(hit, into, deadline_s, layers))

    def run_fetch(self, call: FetchCall) -> Fetched:
        """Internal: run a validated fetch."""
        self._check_usable()
        try:
            outcome = self._fetches.fetch(call)
        except BaseException:
            call.destination.finish(0)
            raise
        if outcome is None:
            return self.run(self.core.finish_fetch(call))
        call.destination.finish(outcome.blocks)
        return self.core.operations.record_fetch(call, outcome)

    def view(
        self,
        hit: Hit,
        *,
        verify: bool = True,
        layers: tuple[int, int] | None = None,
        lease_s: float = limits.LEASE_S_DEFAULT,
    ) -> KvView:
        """Map the blocks of a hit without copying, if a node on this machine shares its memory."""
        self._check_usable()
        call = self.core.preparation.view(hit, layers, lease_s, verify=verify)
        shared_view = view_shared(self.core.operations, call)
        return shared_view or self.run(self.core.finish_view(call))

    def store(
        self,
        tokens: Tokens,
        kv: Kv,
        *,
        extras: KeyExtras | str | bytes | None = None,
        first_block: int = 0,
        overwrite: bool = False,
        deadline_s: float | None = None,
    ) -> StoreResult:
        """Store the KV of the full blocks of `tokens`."""
        call = self.core.preparation.store(
            tokens, kv, first_block, deadline_s, overwrite=overwrite, extras=extras
        )
        return self.run_store(call)

    def run_store(self, call: StoreCall) -> StoreResult:
        """Internal: run a validated store."""
        self._check_usable()
        blocks = self._stores.store(call)
        if blocks is None:
            call.gather()
            return self.run(self.core.finish_store(call))
        return self.core.operations.record_store(call, blocks)

    def delete(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> Deletion:
        """Delete the blocks of `tokens`; return how many, with the nodes that did not confirm."""
        return self.run(self.core.delete(tokens, extras=extras))

    def touch(self, hit: Hit, *, lease_s: float = limits.LEASE_S_DEFAULT) -> int:
        """Mark the blocks of a hit as used and renew their lease; return how many are present."""
        return self.run(self.core.touch(hit, lease_s=lease_s))

    def pin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> Pinned:
        """Protect the blocks of `tokens` from eviction; return how many are pinned."""
        return self.run(self.core.pin(tokens, extras=extras))

    def unpin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> int:
        """End the pin that `pin` has made of `tokens`; return how many blocks are present."""
        return self.run(self.core.unpin(tokens, extras=extras))

    def stat(
        self,
        tokens: Tokens,
        *,
        extras: KeyExtras | str | bytes | None = None,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
    ) -> list[BlockStat]:
        """Describe the blocks of `tokens`."""
        return self.run(self.core.stat(tokens, extras=extras, consistency=consistency))

    def topology(self) -> Topology:
        """Fetch the current cluster map."""
        return self.run(self.core.topology())

    def status(self) -> list[NodeStatus]:
        """Return the status of every node, including unreachable ones."""
        return self.run(self.core.status())

    @property
    def stats(self) -> ClientStats:
        """A snapshot of this client's counters."""
        return self.core.stats

    def close(self) -> None:
        """End all calls and release all resources. Only `close` may be called afterwards."""
        self._open = False
        self._stop()

    def __enter__(self) -> Self:
        try:
            self.run(self.core.__aenter__())
        except BaseException:  # interrupted: `__exit__` will not run
            self.close()
            raise
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
