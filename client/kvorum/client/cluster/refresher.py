"""Background tasks that keep a client's cluster metadata and node health current.

`MetadataRefresher` bootstraps, then refreshes periodically, after stale-map errors, when a node
becomes unreachable and when a response comes from a rebuilt cluster. It also runs `TopologyWatcher`
and `HealthProber`. Calls wait for it only up to their own deadline, and not at all once the cluster
is known to be unreachable.

A namespace that was deleted stays deleted until a write or `connect` creates it again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, TypeVar

import grpc.aio

from kvorum.client.cluster.bloom import BloomFilterCache
from kvorum.client.cluster.discovery import Bootstrap, ClientTarget
from kvorum.client.cluster.usage_meter import UsageMeter
from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    MapMismatchError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    NotOwnerError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.pacing.backoff import Backoff
from kvorum.placement.edges import EdgeMap
from kvorum.placement.mirrors import MirrorPlan
from kvorum.placement.topology import Member
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import cluster_pb2
from kvorum.v1.context import request_context
from kvorum.v1.mirrors import parse_mirrors
from kvorum.v1.status import from_rpc_error
from kvorum.wire.exceptions import raise_if_cancelled

_LOG: Final = logging.getLogger(__name__)

SILENCE_S_MAX: Final = 50.0
"""Switch to another node after this long without a message; heartbeats come every 20 s."""
PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 60.0
_TICK_S: Final = 0.02
"""Minimum interval between probe rounds."""
_STALLED_S: Final = 0.1
"""A timeout that is delivered this many seconds late shows that the client was not running."""
_UNKNOWN_S: Final = 0.25
"""Interval between probe rounds while a suspect node is not in the cluster map."""
T = TypeVar("T")

_TOKEN_POLL_S: Final = 0.5
_REFRESH_S: Final = 30.0
_HOME_REFRESH_S: Final = 2.0
"""Replaces it while the client waits for its host node."""
_REDIRECTS_MAX: Final = 8
"""Retries after a slot has moved; the new owner may learn of the move slightly late."""
_REDIRECT_WAIT_S: Final = 0.01
"""First wait for a newer map before such a retry; doubles each time."""
STALE_MAP_ERRORS: Final = (MapMismatchError, NotOwnerError, NamespaceNotFoundError)
"""Errors after which a call may succeed with refreshed metadata."""
_REFRESH_ERRORS: Final = (*STALE_MAP_ERRORS, IncarnationError)
_PERMANENT: Final = (
    NamespaceConflictError,
    NamespaceNotFoundError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
    InvalidArgumentError,
)


class TopologyWatcher:
    """Streams new cluster maps, hot slots and edge nodes from one node.

    This is an optimization: without it, errors and periodic refreshes update the map.
    `on_lost` is called when the node is unreachable or belongs to another cluster.
    """

    def __init__(
        self,
        rpc: RpcClient,
        on_topology: Callable[[cluster_pb2.GetTopologyResponse], Awaitable[None]],
        on_hot_slots: Callable[[Collection[int], MirrorPlan], None],
        on_offload: Callable[[cluster_pb2.Offload], Awaitable[None]],
        on_lost: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_lost = on_lost
        self._on_offload = on_offload
        self._rpc = rpc
        self._on_topology = on_topology
        self._on_hot_slots = on_hot_slots
        self._received = False

    async def run(self, meta: Callable[[], ClusterMetadata | None]) -> NoReturn:
        """Watch one node after another until cancelled."""
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        backoff.next_s()  # the shortest delay is for after a success
        while True:
            known, self._received = meta(), False
            if known is not None and known.home is None:  # a home needs none of it
                member = self._choose_node(known)
                try:
                    await self._watch(member, known)
                except KvorumError as error:  # other calls track the node's health
                    _LOG.debug("watch ended: node=%s: %s", member.name, error)
                    if isinstance(error, UnavailableError | IncarnationError | MapMismatchError):
                        self._on_lost()
                self._on_hot_slots((), {})
            if self._received:
                backoff.reset()
            # Jitter spreads the reconnects of a failed node's clients.
            await asyncio.sleep(backoff.next_s() * random.uniform(0.1, 1.0))  # noqa: S311

    def _choose_node(self, meta: ClusterMetadata) -> Member:
        """Return a random node, preferring healthy ones in the client's zone."""
        health = self._rpc.health
        healthy = [member for member in meta.map.members if health.allows(member.name)]
        near = [member for member in healthy if member.zone == meta.zone]
        return random.choice(near or healthy or meta.map.members)  # noqa: S311  # spreads load

    async def _watch(self, member: Member, meta: ClusterMetadata) -> None:
        """Process the stream until it fails with a `KvorumError`."""
        request = cluster_pb2.WatchTopologyRequest(
            context=request_context(meta.map_digest), after_epoch=meta.map.epoch
        )
        method = self._rpc.link(member).cluster.WatchTopology
        call = method(request, metadata=self._rpc.metadata)
        try:
            while True:
                async with asyncio.timeout(SILENCE_S_MAX):
                    response = await call.read()
                if not isinstance(response, cluster_pb2.WatchTopologyResponse):
                    raise UnavailableError(f"{member.name} ended the topology stream")
                self._check_incarnation(response, meta.cluster_incarnation)
                self._received = True
                if response.HasField("topology"):
                    await self._on_topology(response.topology)
                self._on_hot_slots(response.hot_slots, parse_mirrors(response.mirrors))
                await self._on_offload(response.offload)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, member.name) from error
        except TimeoutError:
            raise UnavailableError(
                f"no heartbeat from {member.name} for {SILENCE_S_MAX:g} s"
            ) from None
        except asyncio.CancelledError as error:
            raise_if_cancelled()
            raise UnavailableError(f"the channel to {member.name} was closed") from error
        finally:
            call.cancel()

    def _check_incarnation(self, response: cluster_pb2.WatchTopologyResponse, known: int) -> None:
        found = response.cluster_incarnation
        if response.HasField("cluster_incarnation") and found != known:
            self._rpc.on_cluster_incarnation(found)
            raise IncarnationError(f"cluster incarnation mismatch: expected {known}, got {found}")


class HealthProber:
    """Probes suspect and failed nodes, so that requests do not have to. Sleeps when idle."""

    def __init__(
        self,
        rpc: RpcClient,
        timeout_s: float,
        on_success: Callable[[Member], None] = lambda _: None,
    ) -> None:
        self._on_success = on_success
        self._rpc = rpc
        self._timeout_s = timeout_s

    async def run(
        self, group: asyncio.TaskGroup, nodes: Callable[[], Iterable[Member]]
    ) -> NoReturn:
        """Start due probes in `group` until cancelled."""
        health, loop = self._rpc.health, asyncio.get_running_loop()
        woken = asyncio.Event()
        health.on_suspect = partial(_wake, loop, woken)
        while True:
            await self._until_due(woken)
            due = set(health.probes_due(time.monotonic()))
            for member in nodes():
                if member.name in due:
                    due.remove(member.name)
                    health.of(member.name).breaker.probe_started()
                    group.create_task(self._probe(member))
            await asyncio.sleep(_UNKNOWN_S if due else _TICK_S)

    async def _until_due(self, woken: asyncio.Event) -> None:
        while True:
            woken.clear()
            left_s = self._rpc.health.probe_at() - time.monotonic()
            if left_s <= 0:
                return
            await wait_for_event(woken, None if left_s == math.inf else left_s)

    async def _probe(self, member: Member) -> None:
        health = self._rpc.health
        try:
            health.record_response(member.name, (await self._request(member)).answerer)
        except KvorumError as error:
            health.record_probe(member.name, time.monotonic(), answered=False)
            if isinstance(error, DeadlineError | UnavailableError | IncarnationError):
                # The connections may be black holes that never fail by themselves, or lead to
                # another node that has taken this one's IP address.
                await self._rpc.pool.drop(member.address)
        else:
            health.record_probe(member.name, time.monotonic(), answered=True)
            self._on_success(member)

    async def _request(self, member: Member) -> cluster_pb2.GetTopologyResponse:
        """Send a probe; repeat it if it timed out while this process was stalled."""
        while True:
            started = time.monotonic()
            try:
                response = await self._rpc.unary_untracked(
                    member.name,
                    self._rpc.link(member).cluster.GetTopology,
                    cluster_pb2.GetTopologyRequest(context=request_context(b"")),
                    self._timeout_s,
                    wait_for_ready=True,
                )
            except DeadlineError:
                if time.monotonic() - started < self._timeout_s + _STALLED_S:
                    raise
            else:
                self._rpc.health.of(member.name).observe(time.monotonic() - started)
                return response


def _wake(loop: asyncio.AbstractEventLoop, woken: asyncio.Event) -> None:
    """Wake the prober from any thread, unless its loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(woken.set)


def is_permanent(error: KvorumError | None) -> bool:
    """Return whether retrying cannot help until the configuration changes."""
    return isinstance(error, _PERMANENT) and not isinstance(error, ChecksumError)


def needs_refresh(
    meta: ClusterMetadata, reason: MissReason | None, errors: Collection[KvorumError] = ()
) -> bool:
    """Return whether an incomplete read may find the rest after a metadata refresh.

    Eventual-tier nodes keep serving a moved slot for a while; strong-tier nodes must not.
    """
    if reason is None:
        return False
    is_stale = meta.strong and reason is MissReason.STALE_EPOCH
    return is_stale or any(isinstance(error, STALE_MAP_ERRORS) for error in errors)


class MetadataRefresher:
    """Maintains the cluster metadata.

    Attributes:
        meta: None before bootstrap and after a permanent error.
        last_meta: the metadata of the last successful refresh, which a permanent error keeps.
        error: why the last refresh failed, if it did.
        background: further tasks that run from `start` to `close`.
    """

    def __init__(
        self,
        target: ClientTarget,
        transports: Transports,
        settings: ClientSettings,
        stats: ClientStats,
    ) -> None:
        rpc = transports.rpc
        self.meta: ClusterMetadata | None = None
        self.last_meta: ClusterMetadata | None = None
        self.error: KvorumError | None = None
        self.background: list[Callable[[], Coroutine[None, None, NoReturn]]] = []
        self._target = target
        self._rpc = rpc
        self._bulk = transports.bulk
        self._bootstrap = Bootstrap(target, rpc, settings)
        self.discovery = self._bootstrap.discovery
        self._bulk.on_session = self._bootstrap.homes.check_transport
        self.filters = BloomFilterCache(rpc, settings, stats)
        self.usage = UsageMeter(
            rpc, lambda: self.meta, target.fingerprint, enabled=settings.report_usage
        )
        self._prober = HealthProber(rpc, settings.probe_timeout_s, self._bulk.on_probe_success)
        self._watcher = TopologyWatcher(
            rpc, self._on_topology, self._on_hot_slots, self._on_offload, self._on_unreachable
        )
        self._watch_task: asyncio.Task[NoReturn] | None = None
        self._offload = cluster_pb2.Offload()
        self._settings = settings
        self._stats = stats
        self._task: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._crash: Exception | None = None
        self._refresh_requested = asyncio.Event()
        self._skip_backoff = asyncio.Event()
        self._attempted = asyncio.Condition()
        self._closed = False
        self._find_timeout: asyncio.Timeout | None = None
        self._may_interrupt = True
        self._started_finds = 0
        self._finished_finds = 0
        self._latest_incarnation = 0
        rpc.on_cluster_incarnation = self._on_cluster_incarnation
        rpc.health.on_unreachable = partial(self._call_soon, self._on_unreachable)

    def start(self) -> None:
        """Start the background task, unless it is running or the client is closed."""
        if self._task is None and not self._closed:
            self._loop = asyncio.get_running_loop()
            self._task = asyncio.create_task(self._run(), name="kvorum-refresher")

    def on_error(self, error: KvorumError) -> None:
        """Request a refresh if `error` indicates stale metadata."""
        if isinstance(error, _REFRESH_ERRORS):
            self._refresh_requested.set()

    def on_miss(self, reason: MissReason | None) -> None:
        """Request a refresh if a miss indicates a moved slot. Thread-safe."""
        if reason is MissReason.STALE_EPOCH:
            self._call_soon(self._refresh_requested.set)

    def _on_cluster_incarnation(self, incarnation: int) -> None:
        """Refresh if a response came from a rebuilt cluster. Thread-safe."""
        known = self.meta
        if known is None or incarnation <= known.cluster_incarnation:
            return
        if incarnation > self._latest_incarnation:
            self._latest_incarnation = incarnation
            self._call_soon(self._refresh_now)
        elif self._find_timeout is None:  # a stray endpoint must not make refreshes repeat forever
            self._call_soon(self._refresh_requested.set)

    def _on_unreachable(self) -> None:
        """Request a refresh, because a node that no longer exists cannot report a stale map."""
        self._refresh_requested.set()
        if self.error is not None and self._may_interrupt:
            self._may_interrupt = False  # until a refresh ends, so that failures cannot starve it
            self._refresh_now()

    def _refresh_now(self) -> None:
        """Skip the backoff, and restart a running refresh, which may be waiting for lost nodes."""
        self._refresh_requested.set()
        self._skip_backoff.set()
        if self._find_timeout is not None and not self._find_timeout.expired():
            self._find_timeout.reschedule(0)

    def _call_soon(self, callback: Callable[[], None]) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(callback)

    async def get(self, timeout_s: float, *, is_write: bool = False) -> ClusterMetadata:
        """Return the metadata or raise why there is none, waiting for the first attempt only.

        For a write, it also creates the namespace if that was deleted.
        """
        self.start()
        if is_write and self._is_deleted:
            await self._create(timeout_s)
        elif self.meta is None and self.error is None:
            await self._wait(timeout_s)
        return self._result()

    @property
    def _is_deleted(self) -> bool:
        """Whether the last refresh did not find a namespace that this client may create."""
        return self._target.create and isinstance(self.error, NamespaceNotFoundError)

    async def _create(self, timeout_s: float) -> None:
        """Have the next refresh create the namespace, and wait for it."""
        if not self._bootstrap.should_create:  # only the first request skips the backoff
            self._bootstrap.should_create = True
            self._skip_backoff.set()
        await self._wait(timeout_s)

    async def confirm_absence(self, deadline: float) -> None:
        """If the namespace was missing, wait for a refresh that starts after this call.

        Raises:
            DeadlineError: none has ended in time.
        """
        started = self._started_finds
        while isinstance(self.error, NamespaceNotFoundError) and self._finished_finds <= started:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or self._crash is not None:
                raise DeadlineError(f"timed out looking for namespace {self._target.namespace}")
            self._skip_backoff.set()
            await self._wait(left_s)

    async def connect(self, timeout_s: float) -> ClusterMetadata:
        """Like `get`, but wait through retries until a permanent error or the timeout."""
        self.start()
        deadline = time.monotonic() + timeout_s
        if self._is_deleted:
            await self._create(timeout_s)
        while self.meta is None and not (self._closed or self._crash or is_permanent(self.error)):
            left = deadline - time.monotonic()
            if left <= 0:
                break
            await self._wait(left)
        return self._result()

    async def refresh(self, timeout_s: float) -> ClusterMetadata:
        """Like `get`, but request a refresh and wait for it."""
        self._refresh_requested.set()
        if not self._closed:
            await self._wait(timeout_s)
        return self._result()

    async def with_redirects(
        self,
        meta: ClusterMetadata,
        deadline: float,
        attempt: Callable[[ClusterMetadata], Awaitable[T]],
        *,
        is_write: bool = False,
    ) -> T:
        """Run `attempt`, repeating it with newer metadata while its slot has another owner.

        It is also repeated on a node that has not applied a new namespace yet. If the namespace
        was deleted, the refresh reports that or, for a write, creates it again. So
        `NamespaceNotFoundError` never rests on the word of one node.
        """
        retry = 0
        while True:
            try:
                return await attempt(meta)
            except (NotOwnerError, NamespaceNotFoundError) as error:
                if retry == _REDIRECTS_MAX or time.monotonic() >= deadline:
                    if isinstance(error, NamespaceNotFoundError) and self.meta is not None:
                        raise UnavailableError(f"a node may be behind: {error.message}") from error
                    raise
                meta = await self._newer_metadata(meta, deadline, retry, is_write=is_write)
            retry += 1

    async def refresh_for_retry(
        self, meta: ClusterMetadata, deadline: float, retry: int, *, is_write: bool = False
    ) -> ClusterMetadata | None:
        """Return the metadata for retry number `retry` after a stale-map error; None to stop."""
        if retry < (_REDIRECTS_MAX if meta.strong else 1) and time.monotonic() < deadline:
            with contextlib.suppress(KvorumError):
                return await self._newer_metadata(meta, deadline, retry, is_write=is_write)
        return None

    async def _newer_metadata(
        self, meta: ClusterMetadata, deadline: float, retry: int, *, is_write: bool
    ) -> ClusterMetadata:
        """Return metadata newer than `meta`, or the current one if none arrives in time.

        Refreshes may be seconds apart, so only the last retry waits that long. Usually the watcher
        delivers the map sooner, or the new owner is just lagging.
        """
        latest = self.meta
        if latest and (latest.map.epoch > meta.map.epoch or not latest.is_same_cluster(meta)):
            return latest
        if latest and latest.home != meta.home:
            return latest
        wait_s = max(deadline - time.monotonic(), 0.0)
        if meta.strong and retry < _REDIRECTS_MAX - 1:
            wait_s = min(wait_s, _REDIRECT_WAIT_S * 2**retry)
        with contextlib.suppress(NamespaceNotFoundError):  # `get` handles it
            return await self.refresh(wait_s)
        return await self.get(max(deadline - time.monotonic(), 0.0), is_write=is_write)

    async def close(self) -> None:
        """Stop the background task and fail all waiters."""
        self.meta = None
        self.error = UnavailableError("the client was closed during the call")
        self._closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        async with self._attempted:
            self._attempted.notify_all()

    async def _wait(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s), self._attempted:
                await self._attempted.wait()
        except TimeoutError:
            return

    def _result(self) -> ClusterMetadata:
        if self._crash is not None:
            raise InternalError("the client's background task failed") from self._crash
        if self.meta is not None:
            return self.meta
        raise self.error or DeadlineError("timed out discovering the cluster", field="endpoints")

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._refresh_loop(group))
                group.create_task(self.usage.run())
                for run in self.background:
                    group.create_task(run())
                if self._target.token_file is not None:
                    group.create_task(self._follow_token(self._target.token_file))
                if self._bulk.enabled:
                    group.create_task(self._bulk.run())
                if self.filters.enabled:
                    group.create_task(self.filters.run(lambda: self.meta))
                await self._prober.run(group, lambda: self.meta.nodes if self.meta else ())
        except Exception as error:  # noqa: BLE001  # re-raised by `_result`
            # Log it here, because lookups and stores turn it into misses and rejections.
            _LOG.exception("background task failed: namespace=%s", self._target.namespace)
            self._crash = error
            async with self._attempted:
                self._attempted.notify_all()

    async def _follow_token(self, path: Path) -> NoReturn:
        """Switch to a new token in the file, and renew the sessions that the old one opened."""
        while True:
            await asyncio.sleep(_TOKEN_POLL_S)
            if self._rpc.reload_token(path):
                self._bulk.renew_sessions()
                _LOG.info("token reloaded: file=%s", path)

    async def _refresh_loop(self, group: asyncio.TaskGroup) -> None:
        backoff = Backoff(
            self._settings.backoff_min_s, self._settings.backoff_max_s, random.uniform
        )
        backoff.next_s()  # the shortest delay is for after a success
        was_requested = False
        while True:
            known = self.meta
            try:
                found = await self._find()
                if self._is_rebuilt(found):
                    self._forget_cluster(found)
                await self._install(found)
                self.error = None
                # A lagging node keeps causing refreshes that change nothing, so back off.
                if not was_requested or self.meta != known:
                    backoff.reset()
                if self._watch_task is None:
                    self._watch_task = group.create_task(self._watcher.run(lambda: self.meta))
            except KvorumError as error:
                self._record_error(error)
                await self._return_home()
            self._may_interrupt = True
            self._finished_finds = self._started_finds
            async with self._attempted:
                self._attempted.notify_all()
            # The backoff limits the refresh rate, however many errors arrive.
            await wait_for_event(self._skip_backoff, backoff.next_s())
            was_requested = await self._wait_for_refresh()

    async def _find(self) -> ClusterMetadata:
        """Fetch the metadata, and start over whenever `_refresh_now` interrupts that."""
        while True:
            self._refresh_requested.clear()
            self._skip_backoff.clear()
            self._stats.topology_refreshes += 1
            self._started_finds += 1
            try:
                async with asyncio.timeout(None) as self._find_timeout:
                    return await self._bootstrap.find(self.last_meta)
            except TimeoutError:
                continue
            finally:
                self._find_timeout = None

    async def _return_home(self) -> None:
        """Go back to the client's own host node, which may serve although no member does."""
        if self.meta is None:
            return
        home = await self._bootstrap.homes.find_own(self.meta.map_digest, self.meta.home)
        if home is not None:
            await self._install(replace(self.meta, home=home, hot=frozenset(), mirrors={}))

    def _is_rebuilt(self, found: ClusterMetadata) -> bool:
        """Return whether a refresh's result replaces the known map, whatever their epochs."""
        known = self.last_meta
        if known is None:
            return False
        return not found.is_same_cluster(known) or self._bootstrap.is_rolled_back

    def _forget_cluster(self, found: ClusterMetadata) -> None:
        """Replace all state of the previous cluster, whose node names the new one reuses."""
        message = "cluster changed: incarnation=%d epoch=%d"
        _LOG.info(message, found.cluster_incarnation, found.map.epoch)
        if self._watch_task is not None:
            self._watch_task.cancel()
            self._watch_task = None
        self._offload = cluster_pb2.Offload()
        if self.last_meta is not None:
            self._rpc.lost_nodes = frozenset(self.last_meta.nodes) - frozenset(found.nodes)
        self._rpc.health.keep_only(())
        self.filters.clear()
        self._bulk.renew_sessions()
        self.meta = found

    async def _wait_for_refresh(self) -> bool:
        """Wait until a refresh is due; return whether it was requested."""
        if self.error is not None:
            return False
        if self._bootstrap.suspects_rollback:
            return True
        wait_s = _HOME_REFRESH_S if self._bootstrap.homes.is_waiting else _REFRESH_S
        return await wait_for_event(self._refresh_requested, wait_s)

    def _record_error(self, error: KvorumError) -> None:
        if self.error is None or type(error) is not type(self.error):
            _LOG.warning("cluster not usable: namespace=%s: %s", self._target.namespace, error)
        self.error = error
        if is_permanent(error):
            self.meta = None  # access denied, or the namespace was deleted or recreated

    async def _on_topology(self, response: cluster_pb2.GetTopologyResponse) -> None:
        """Install a map from the watcher."""
        if self.meta is not None and response.map_digest == self.meta.map_digest:
            await self._install(replace(self.meta, map=self.discovery.validated_map(response)))

    def _on_hot_slots(self, slots: Collection[int], mirrors: MirrorPlan) -> None:
        meta, hot = self.meta, frozenset(slots)
        if meta is not None and meta.home is None and (meta.hot, meta.mirrors) != (hot, mirrors):
            self.meta = replace(meta, hot=hot, mirrors=mirrors)

    async def _on_offload(self, offload: cluster_pb2.Offload) -> None:
        if offload != self._offload:
            self._offload = offload
            if self.meta is not None:
                await self._install(self.meta)

    def _with_edges(self, meta: ClusterMetadata) -> ClusterMetadata:
        uses_edges = not (meta.strong or meta.local or meta.home or meta.members_only)
        listed = self.discovery.validated_edges(self._offload) if uses_edges else ()
        edges = {edge.name: edge for edge in listed if not meta.map.has_member(edge.name)}
        share = self._offload.share
        offload = EdgeMap(share, tuple(edges.values())) if edges and share > 0 else None
        return replace(meta, edges=edges, offload=offload) if edges or meta.edges else meta

    async def _install(self, meta: ClusterMetadata) -> None:
        """Install metadata, but keep a newer map: nodes learn of new maps at different times."""
        known = self.meta
        if known is not None:
            newest = max(known.map, meta.map, key=lambda one: one.epoch)
            meta = replace(meta, map=newest)
            if meta.home is None:
                meta = replace(meta, hot=known.hot, mirrors=known.mirrors)
            if meta.root == known.root:
                meta = replace(meta, key_cache=known.key_cache)
        self.meta = self.last_meta = self._with_edges(meta)
        self._bulk.update_members(self.meta)
        await self._update_connections(self.meta)

    async def _update_connections(self, meta: ClusterMetadata) -> None:
        nodes = meta.nodes
        if self._rpc.lost_nodes:  # a scale-out reuses their names and addresses
            self._rpc.lost_nodes -= frozenset(nodes)
        addresses = [member.address for member in nodes]
        self._rpc.health.keep_only(member.name for member in nodes)
        for member in meta.data_nodes:
            self._rpc.pool.link(member.address).warm()
        await self._rpc.pool.keep_only((*addresses, *self._target.endpoints))
