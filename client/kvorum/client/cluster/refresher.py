"""Keeper: finds the cluster, opens the namespace, and keeps what the client knows up to date.

It works in the background from the first call on. Calls never wait for it longer than their own
deadline, and not at all once it is known that the cluster cannot be reached.

Watching: has one node tell of newer cluster maps and of hot slots, so that nobody need ask.

Nothing depends on it: while no node tells, the client learns from refusals, and asks now and then.

Prober: asks doubtful nodes whether they live, so that no caller has to.

It sleeps until a node comes into doubt or a wait is over: a client that does nothing wakes for
nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn, TypeVar

import grpc.aio

from kvorum.client.cluster.bloom import Filters
from kvorum.client.cluster.discovery import Finder, Target
from kvorum.client.cluster.metadata import View
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.transport.bulk.pool import Lines
from kvorum.client.transport.rpc import Caller, raise_if_cancelled, request_context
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
from kvorum.core.miss_reason import MissReason
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cluster_pb2
from kvorum.v1.status import from_rpc_error

_LOG: Final = logging.getLogger(__name__)

SILENCE_S_MAX: Final = 50.0
"""Seconds without a word after which another node is watched: one comes each 20 seconds."""
PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 60.0
_TICK_S: Final = 0.02
"""Seconds at least between two looks at the nodes."""
_STALLED_S: Final = 0.1
"""A timeout that is delivered this many seconds late shows that the client was not running."""
_UNKNOWN_S: Final = 0.25
"""Seconds between two looks while a node is in doubt that is no member, or no member is known."""
T = TypeVar("T")

_REFRESH_S: Final = 30.0
_PLACES_MAX: Final = 8
"""Times that a call is made anew: a shard may learn a little later than others what is its own."""
_PLACE_S: Final = 0.01
"""Seconds that a call waits for a newer map before it is made anew; they double each time."""
MISPLACED: Final = (MapMismatchError, NotOwnerError, NamespaceNotFoundError)
"""Errors that say that what is known is out of date: a call may succeed after a refresh."""
_OUT_OF_DATE: Final = (*MISPLACED, IncarnationError)
_IN_VAIN: Final = (
    NamespaceConflictError,
    NamespaceNotFoundError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
    InvalidArgumentError,
)


class Watching:
    """The stream to the node that tells.

    Args:
        caller: calls nodes.
        hear: is given every newer map.
        heat: is given the hot slots each time they are told, and none once nobody tells.
    """

    def __init__(
        self,
        caller: Caller,
        hear: Callable[[cluster_pb2.GetTopologyResponse], Awaitable[None]],
        heat: Callable[[Collection[int]], None],
    ) -> None:
        self._caller = caller
        self._hear = hear
        self._heat = heat
        self._told = False

    async def run(self, view: Callable[[], View | None]) -> NoReturn:
        """Watch one node after the other until cancelled.

        Args:
            view: returns what is known of the cluster now.
        """
        pause_s = PAUSE_S_MIN
        while True:
            known, self._told = view(), False
            if known is not None:
                member = self._chosen(known)
                try:
                    await self._watch(member, known)
                except (
                    KvorumError
                ) as error:  # which says nothing of its health: other calls judge that
                    _LOG.debug("watch ended: node=%s: %s", member.name, error)
                self._heat(())
            pause_s = PAUSE_S_MIN if self._told else min(pause_s * 2, PAUSE_S_MAX)
            # The clients of a node that went do not all come to the next one at once.
            await asyncio.sleep(pause_s * random.uniform(0.1, 1.0))  # noqa: S311  # a jitter

    def _chosen(self, view: View) -> Member:
        """Return a node of the own zone if one is well there; which one is drawn."""
        health = self._caller.health
        well = [member for member in view.map.members if health.allows(member.name)]
        near = [member for member in well if member.zone == view.zone]
        return random.choice(near or well or view.map.members)  # noqa: S311  # spreads load

    async def _watch(self, member: Member, view: View) -> None:
        """Take what a node tells until it ends.

        Raises:
            KvorumError: why it ended.
        """
        request = cluster_pb2.WatchTopologyRequest(
            context=request_context(view.map_digest), after_epoch=view.map.epoch
        )
        method = self._caller.link(member).cluster.WatchTopology
        call = method(request, metadata=self._caller.metadata)
        try:
            while True:
                async with asyncio.timeout(SILENCE_S_MAX):
                    answer = await call.read()
                if not isinstance(answer, cluster_pb2.WatchTopologyResponse):
                    raise UnavailableError(f"{member.name} tells no more")
                self._told = True
                if answer.HasField("topology"):
                    await self._hear(answer.topology)
                self._heat(answer.hot_slots)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, member.name) from error
        except TimeoutError:
            raise UnavailableError(f"{member.name} has been silent") from None
        except asyncio.CancelledError as error:
            raise_if_cancelled()
            raise UnavailableError(f"the channel to {member.name} was closed") from error
        finally:
            call.cancel()


class Prober:
    """Probes the nodes whose breakers want it.

    Args:
        caller: calls nodes, and knows their health.
        timeout_s: seconds that a probe may take.
        missed: is told of a node that did not answer one.
    """

    def __init__(self, caller: Caller, timeout_s: float, missed: Callable[[Member], None]) -> None:
        self._missed = missed
        self._caller = caller
        self._timeout_s = timeout_s

    async def run(
        self, group: asyncio.TaskGroup, nodes: Callable[[], ClusterMap | None]
    ) -> NoReturn:
        """Probe until cancelled.

        Args:
            group: runs the probes, each node's beside the others'.
            nodes: returns the members as they are known now.
        """
        health, loop = self._caller.health, asyncio.get_running_loop()
        woken = asyncio.Event()
        health.doubt = partial(_wake, loop, woken)
        while True:
            await self._until_due(woken)
            cluster_map = nodes()
            due = set(health.probes_due(time.monotonic()))
            for member in () if cluster_map is None else cluster_map.members:
                if member.name in due:
                    due.remove(member.name)
                    health.of(member.name).breaker.probe_started()
                    group.create_task(self._probe(member))
            await asyncio.sleep(_UNKNOWN_S if due else _TICK_S)

    async def _until_due(self, woken: asyncio.Event) -> None:
        """Wait until a node is to be probed."""
        while True:
            woken.clear()
            left_s = self._caller.health.probe_at() - time.monotonic()
            if left_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if left_s == math.inf else left_s):
                    await woken.wait()

    async def _probe(self, member: Member) -> None:
        health = self._caller.health
        try:
            health.answered(member.name, (await self._request(member)).answerer)
        except KvorumError as error:
            health.probed(member.name, time.monotonic(), answered=False)
            self._missed(member)
            if isinstance(error, DeadlineError | UnavailableError):
                # Its connections may be black holes that no packet will ever end.
                await self._caller.pool.drop(member.address)
        else:
            health.probed(member.name, time.monotonic(), answered=True)

    async def _request(self, member: Member) -> cluster_pb2.GetTopologyResponse:
        """Send a probe; repeat it if it timed out while this process was stalled."""
        while True:
            started = time.monotonic()
            try:
                response = await self._caller.anonymous(
                    member.name,
                    self._caller.link(member).cluster.GetTopology,
                    cluster_pb2.GetTopologyRequest(context=request_context(b"")),
                    self._timeout_s,
                    wait_for_ready=True,
                )
            except DeadlineError:
                if time.monotonic() - started < self._timeout_s + _STALLED_S:
                    raise
            else:
                self._caller.health.of(member.name).observe(time.monotonic() - started)
                return response


def _wake(loop: asyncio.AbstractEventLoop, woken: asyncio.Event) -> None:
    """Wake the prober, in any thread; one whose loop has ended sleeps on."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(woken.set)


def is_in_vain(error: KvorumError | None) -> bool:
    """Return whether trying again soon cannot help: somebody has to change something first."""
    return isinstance(error, _IN_VAIN) and not isinstance(error, ChecksumError)


def is_elsewhere(
    view: View, reason: MissReason | None, errors: Collection[KvorumError] = ()
) -> bool:
    """Return whether a read that ended early may find the rest after a refresh.

    Nodes of the eventual tier serve a slot for a while after it has moved; those of the strong one
    must not.
    """
    if reason is None:
        return False
    is_stale = view.strong and reason is MissReason.STALE_EPOCH
    return is_stale or any(isinstance(error, MISPLACED) for error in errors)


class Keeper:
    """Keeps the view.

    Attributes:
        view: what is known; None before the cluster was found.
        error: why there is no view; None while the first attempt runs.
        filters: which blocks the nodes have not.

    Args:
        target: what the client was made for.
        lines: the ways to nodes.
        settings: waits.
        stats: counts refreshes.
    """

    def __init__(
        self, target: Target, lines: Lines, settings: ClientSettings, stats: ClientStats
    ) -> None:
        caller = lines.caller
        self.view: View | None = None
        self.error: KvorumError | None = None
        self._target = target
        self._caller = caller
        self._plane = lines.plane
        self._finder = Finder(target, caller, settings.call_deadline_s)
        self.filters = Filters(caller, settings, stats)
        self._prober = Prober(caller, settings.probe_timeout_s, lines.plane.missed)
        self._watching = Watching(caller, self._hear, self._heat)
        self._settings = settings
        self._stats = stats
        self._task: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._defect: Exception | None = None
        self._wanted = asyncio.Event()
        self._attempted = asyncio.Condition()
        self._closed = False

    # ------------------------------------------------------------ for callers

    def start(self) -> None:
        """Begin to work in the background, unless that has begun or ended."""
        if self._task is None and not self._closed:
            self._loop = asyncio.get_running_loop()
            self._task = asyncio.create_task(self._run(), name="kvorum-keeper")

    def notice(self, error: KvorumError) -> None:
        """Refresh soon if `error` says that what is known is out of date."""
        if isinstance(error, _OUT_OF_DATE):
            self._wanted.set()

    def missed(self, reason: MissReason | None) -> None:
        """Refresh soon if a block is missing because another shard has it by now; in any thread."""
        if reason is MissReason.STALE_EPOCH and self._loop is not None:
            with contextlib.suppress(RuntimeError):  # its loop has ended
                self._loop.call_soon_threadsafe(self._wanted.set)

    async def get(self, timeout_s: float) -> View:
        """Return the view; wait for the first attempt only.

        Raises:
            KvorumError: there is no view, and why.
        """
        self.start()
        if self.view is None and self.error is None:
            await self._wait(timeout_s)
        return self._result()

    async def connect(self, timeout_s: float) -> View:
        """Return the view; wait for as many attempts as it takes, unless they are in vain.

        Raises:
            KvorumError: there is no view, and why.
        """
        self.start()
        end = time.monotonic() + timeout_s
        while self.view is None and not (self._closed or self._defect or is_in_vain(self.error)):
            left = end - time.monotonic()
            if left <= 0:
                break
            await self._wait(left)
        return self._result()

    async def refreshed(self, timeout_s: float) -> View:
        """Return the view after a refresh that began now.

        Raises:
            KvorumError: there is no view, and why.
        """
        self._wanted.set()
        if not self._closed:
            await self._wait(timeout_s)
        return self._result()

    async def placed(self, view: View, end: float, attempt: Callable[[View], Awaitable[T]]) -> T:
        """Make a call; make it again if its slot turns out to be another shard's by now.

        Args:
            view: what the call goes by first.
            end: when it has to end, in seconds of the monotonic clock.
            attempt: makes the call, by a view.

        Raises:
            KvorumError: what the call raises.
        """
        for turn in range(_PLACES_MAX):
            try:
                return await attempt(view)
            except NotOwnerError:
                if time.monotonic() >= end:
                    raise
                view = await self._newer(view, end, turn)
        return await attempt(view)

    async def moved(self, view: View, end: float, turn: int) -> View | None:
        """Return the view for another try at blocks that were elsewhere; None to give up.

        Args:
            view: what the last try went by.
            end: when the call has to end, in seconds of the monotonic clock.
            turn: how often it was made anew so far.
        """
        if turn < (_PLACES_MAX if view.strong else 1) and time.monotonic() < end:
            with contextlib.suppress(KvorumError):
                return await self._newer(view, end, turn)
        return None

    async def _newer(self, view: View, end: float, turn: int) -> View:
        """Return a newer view than one by which a slot was not found, or the same if none comes.

        Refreshes may be seconds apart, and only a call's last `turn` waits that long: mostly a node
        tells of the map by itself, or it is the new owner who is a moment behind.
        """
        if self.view is not None and self.view.map.epoch > view.map.epoch:
            return self.view
        wait_s = max(end - time.monotonic(), 0.0)
        if view.strong and turn < _PLACES_MAX - 1:
            wait_s = min(wait_s, _PLACE_S * 2**turn)
        return await self.refreshed(wait_s)

    async def ask_map(self) -> cluster_pb2.GetTopologyResponse:
        """Ask for the cluster map.

        Raises:
            KvorumError: no node answers.
        """
        return await self._finder.maps.ask(self.view)

    async def current_map(self) -> tuple[ClusterMap, bytes]:
        """Ask for the cluster map; return it with its digest. No namespace is needed for it.

        Raises:
            KvorumError: no node answers, or the client must not talk with them.
        """
        return await self._finder.maps.current(self.view)

    async def close(self) -> None:
        """End the work in the background; who waits for it is told."""
        self.view = None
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

    def _result(self) -> View:
        if self._defect is not None:
            raise InternalError("the client's background work failed") from self._defect
        if self.view is not None:
            return self.view
        raise self.error or DeadlineError("the cluster was not found in time", field="endpoints")

    # ------------------------------------------------------------ in the background

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._keep(group))
                if self._plane.enabled:
                    group.create_task(self._plane.run())
                if self.filters.enabled:
                    group.create_task(self.filters.run(lambda: self.view))
                await self._prober.run(group, lambda: self.view.map if self.view else None)
        except Exception as error:  # noqa: BLE001  # raised where it may be, see `_result`
            # Lookups and stores make a miss and a refusal of it, and would hide it.
            _LOG.exception("background work failed: namespace=%s", self._target.namespace)
            self._defect = error
            async with self._attempted:
                self._attempted.notify_all()

    async def _keep(self, group: asyncio.TaskGroup) -> None:
        backoff_s, watching, was_wanted = self._settings.backoff_min_s, False, False
        while True:
            self._wanted.clear()
            known = self.view
            try:
                self._stats.topology_refreshes += 1
                await self._place(await self._finder.find(known))
                self.error = None
                # A node that lags behind the others refuses whatever the client does.
                in_vain = was_wanted and self.view == known
                backoff_s = self._longer(backoff_s) if in_vain else self._settings.backoff_min_s
                if not watching:
                    group.create_task(self._watching.run(lambda: self.view))
                    watching = True
            except KvorumError as error:
                self._note(error)
                backoff_s = self._longer(backoff_s)
            async with self._attempted:
                self._attempted.notify_all()
            # Never more often than the backoff, whatever the nodes say.
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))  # noqa: S311  # a jitter
            was_wanted = await self._until_wanted()

    def _longer(self, backoff_s: float) -> float:
        return min(backoff_s * 2, self._settings.backoff_max_s)

    async def _until_wanted(self) -> bool:
        """Wait until it is time to refresh; return whether somebody wants it."""
        if self.error is not None:
            return False
        try:
            async with asyncio.timeout(_REFRESH_S):
                return await self._wanted.wait()
        except TimeoutError:
            return False

    def _note(self, error: KvorumError) -> None:
        if self.error is None or type(error) is not type(self.error):
            _LOG.warning("cluster not usable: namespace=%s: %s", self._target.namespace, error)
        self.error = error
        if is_in_vain(error):
            self.view = None  # denied, deleted or made anew for another model

    async def _hear(self, answer: cluster_pb2.GetTopologyResponse) -> None:
        """Go by a newer map that a node tells of.

        Raises:
            KvorumError: it is none, or not to be used.
        """
        if self.view is not None and answer.map_digest == self.view.map_digest:
            await self._place(replace(self.view, map=self._finder.maps.checked(answer)))

    def _heat(self, slots: Collection[int]) -> None:
        """Go by other hot slots."""
        if self.view is not None and self.view.hot != (hot := frozenset(slots)):
            self.view = replace(self.view, hot=hot)

    async def _place(self, view: View) -> None:
        """Go by a view, but never back to an older map: not all nodes hear of one at once."""
        await self._adopt(view.map)
        known = self.view
        if known is not None and known.map_digest == view.map_digest:
            newest = max(known.map, view.map, key=lambda one: one.epoch)
            view = replace(view, map=newest, hot=known.hot)
            if view.root == known.root:
                view = replace(view, chains=known.chains)
        self.view = view
        self._plane.adopt(view)

    async def _adopt(self, cluster_map: ClusterMap) -> None:
        addresses = [member.address for member in cluster_map.members]
        await self._caller.pool.keep_only((*addresses, *self._target.endpoints))
        self._caller.health.keep_only(member.name for member in cluster_map.members)
        for address in addresses:
            self._caller.pool.link(address).warm()
