"""`AsyncClient`, the public asyncio API. Validates arguments and delegates to `AsyncDriver`."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Self, TypeVar

from kvorum.client.buffers.tensors import Into, Kv
from kvorum.client.cluster.discovery import ClientTarget
from kvorum.client.config import environment
from kvorum.client.config.policy import (
    Consistency,
    NamespacePolicy,
    check_consistency,
)
from kvorum.client.config.settings import DEFAULT_SETTINGS, ClientSettings, Tls, call_metadata
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops import calls
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import CallValidator, FetchCall, LookupCall, StoreCall, ViewCall
from kvorum.client.ops.pins.registry import PinRegistry
from kvorum.client.ops.pins.tables import PinTables
from kvorum.client.ops.view import view_of_copy, view_shared
from kvorum.client.transport.rpc import ChannelPool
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
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_name
from kvorum.system import native_module
from kvorum.system.memory.malloc import tune
from kvorum.v1.zone_traffic import ZONE_HEADER

T = TypeVar("T")


class AsyncClient:
    """Client for one namespace and fingerprint, on asyncio.

    Lookups, fetches and stores never raise on cluster failures: they return a partial result with a
    reason. Invalid arguments raise before anything is sent. The client connects in the background
    from its first use.
    A client belongs to the process and event loop that first used it. gRPC does not survive `fork`,
    even for a client created in the child: fork first, or use the `spawn` start method.

    Attributes:
        namespace: name of the namespace.
        fingerprint: identity of the computation whose KV this client reads and writes.

    Args:
        endpoints: host:port of one or more nodes; the others are discovered. None reads
            KVORUM_ENDPOINTS, and the defaults of `zone`, `token` and `tls` from KVORUM_ZONE,
            KVORUM_TOKEN or KVORUM_TOKEN_FILE, and KVORUM_TLS_CA, _CERT and _KEY. KVORUM_BUNDLE
            provides those that are unset. Without any, it is the cluster on this machine.
        namespace: name of the namespace.
        fingerprint: identity of the computation whose KV this client reads and writes.
        zone: the client's zone, whose nodes are preferred.
        token: the tenant's token, or the `Path` of a file with it, which is read again when it
            changes. Without `tls` it is sent to loopback addresses only.
        tls: certificates; None for plain text.
        policy: policy of the namespace. An existing one that contradicts it does not open, and
            `connect` and `with` raise. If it is not given, any existing namespace opens, and a new
            one with a tensor layout gets the locality "auto".
        create: whether to create the namespace if it does not exist. If it is deleted later, it
            reads as empty until a store or `connect` creates it again.
        part: which part of each block this client reads and writes, from 0.
        writer: name shared by all ranks of one engine, whose parts form a block together. Required
            for stores if the fingerprint has several parts.
        settings: deadlines, limits and thresholds.

    Raises:
        InvalidArgumentError: an argument or a variable is malformed or out of range.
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
        self.namespace = check_name(namespace, "namespace")
        self.fingerprint = calls.check_fingerprint(fingerprint)
        self._digests = fingerprint.digest(), fingerprint.alias().digest()
        self.preparation = CallValidator(
            namespace, fingerprint, settings, calls.check_writer(writer)
        )
        if endpoints is None and zone is None:
            zone = environment.preferred_zone()
        endpoints, token, tls = environment.complete(endpoints, token, tls)
        if policy is None:
            policy = NamespacePolicy(locality=None if fingerprint.layout == "opaque" else "auto")
        target = ClientTarget(
            endpoints=calls.check_endpoints(
                endpoints, token=None if token is None else str(token), tls=tls
            ),
            zone=calls.check_zone(zone),
            namespace=namespace,
            fingerprint=fingerprint,
            policy=policy,
            create=create,
            loopback_only=token is not None and tls is None,
            token_file=token.absolute() if isinstance(token, Path) else None,
            host=settings.host or environment.preferred_host(),
        )
        self.operations = AsyncDriver(
            target,
            calls.check_part(part, fingerprint),
            ChannelPool(tls, settings.channels_per_node),
            (*call_metadata(token), *([(ZONE_HEADER, zone)] if zone else ())),
            settings,
        )
        call = partial(_call_with, self.operations)
        self.pins = PinRegistry(call, fingerprint.block_tokens, PinTables(call, namespace))
        native_module.log_if_unused()
        self._closed = False
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None

    def use(self) -> AsyncDriver:
        """Internal: return the driver after checking that the client is usable here.

        Raises:
            InvalidArgumentError: it is closed, or belongs to another process or event loop.
        """
        if self._closed:
            raise InvalidArgumentError(
                "the client is closed", field=error_fields.CLIENT, hint="create a new client"
            )
        if os.getpid() != self._pid:
            raise InvalidArgumentError(
                f"the client was created in process {self._pid}, not {os.getpid()}",
                field=error_fields.CLIENT,
                hint="create a client in each process",
            )
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            tune()
        if self._loop is not loop:
            raise InvalidArgumentError(
                "the client belongs to another event loop",
                field=error_fields.CLIENT,
                hint="create a client for each event loop",
            )
        return self.operations

    async def connect(self, timeout_s: float = 5.0) -> None:
        """Connect to the cluster and open the namespace.

        Args:
            timeout_s: how long to keep trying, in seconds.

        Raises:
            NamespaceNotFoundError: the namespace does not exist and `create` is False.
            NamespaceConflictError: it exists with another fingerprint or policy.
            UnauthenticatedError: the token is invalid.
            PermissionDeniedError: the tenant may not use the namespace.
            ProtocolVersionError: the cluster uses an incompatible protocol version.
            UnavailableError: no node is reachable.
            DeadlineError: no attempt finished within `timeout_s`.
        """
        operations = self.use()
        timeout_s = calls.check_seconds(timeout_s, 0.0, "timeout_s")
        await operations.connect(time.monotonic() + timeout_s)

    async def lookup(
        self,
        tokens: Tokens,
        *,
        extras: KeyExtras | str | bytes | None = None,
        budget_s: float | None = None,
        lease_s: float = limits.LEASE_S_DEFAULT,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
    ) -> Hit:
        """Find the longest prefix of `tokens` that the cluster holds.

        Cluster failures never raise: the hit is then shorter or empty and has a reason. A prompt
        shorter than a block is a miss without a reason. At most the first 8,192 blocks are looked
        up.

        Args:
            tokens: token ids of the prompt: a sequence, array or tensor of integers.
            extras: per-request inputs to the keys; a bare str or bytes is the cache salt.
            budget_s: seconds to wait for the cluster, after hashing the prompt; None for
                `ClientSettings.lookup_budget_s`. When it runs out, the prefix confirmed so far is
                returned with the reason `TIMEOUT`.
            lease_s: seconds to protect the blocks from eviction; 0 for no lease.
            consistency: read consistency on the strong tier; a fetch of the hit inherits it.

        Raises:
            InvalidArgumentError: an argument is malformed or out of range.
        """
        self.use()
        call = self.preparation.lookup(tokens, budget_s, lease_s, consistency, extras)
        return await self.finish_lookup(call)

    async def finish_lookup(self, call: LookupCall) -> Hit:
        """Internal: run or continue a validated lookup."""
        return await self.use().lookup(call)

    async def fetch(
        self,
        hit: Hit,
        *,
        into: Into | None = None,
        deadline_s: float | None = None,
        layers: tuple[int, int] | None = None,
    ) -> Fetched:
        """Read the blocks of a hit and return the contiguous prefix that arrived intact in time.

        Cluster failures never raise: the prefix is then shorter and has a reason. Every byte is
        verified against its writer's checksums.

        Args:
            hit: result of `lookup`, from this or another process.
            into: an array or tensor [layers, 2, kv_heads, tokens, head_size] of the fingerprint's
                element type with at least the hit's tokens, or a writable buffer for the
                consecutive blocks; None allocates memory. Do not access it until the fetch returns.
                Opaque blocks also take a list with a buffer of exactly each part's size; those
                after the returned prefix then have undefined contents.
            deadline_s: time limit in seconds; None for `ClientSettings.fetch_deadline_s`.
            layers: range (begin, end) of layers to read, and of `into`; None for all.

        Raises:
            InvalidArgumentError: an argument is malformed, too small or of the wrong type.
        """
        self.use()
        return await self.finish_fetch(self.preparation.fetch(hit, into, deadline_s, layers))

    async def finish_fetch(self, call: FetchCall) -> Fetched:
        """Internal: run or continue a validated fetch."""
        return await self.use().fetch(call)

    async def view(
        self,
        hit: Hit,
        *,
        verify: bool = True,
        layers: tuple[int, int] | None = None,
        lease_s: float = limits.LEASE_S_DEFAULT,
    ) -> KvView:
        """Map the blocks of a hit without copying, if a node on this machine shares its memory.

        Otherwise the view holds fetched copies. Cluster failures never raise.

        Args:
            hit: result of `lookup`.
            verify: whether to check every byte against its writer's checksums first.
            layers: range (begin, end) of layers; None for all.
            lease_s: seconds that the view should stay valid. If it reuses the lookup's lease, it
                ends with that lease, or when a block is deleted or overwritten.

        Returns:
            The view. Use it in a `with` statement, which raises `LeaseExpiredError` on exit if the
                lease ended early, or call its `check` and `close`.

        Raises:
            InvalidArgumentError: an argument is malformed or out of range.
        """
        operations = self.use()
        call = self.preparation.view(hit, layers, lease_s, verify=verify)
        shared_view = None
        if operations.bulk.enabled:
            shared_view = await operations.bulk.executor.run_transfer(
                lambda: view_shared(operations, call)
            )
        return shared_view or await self.finish_view(call)

    async def finish_view(self, call: ViewCall) -> KvView:
        """Internal: serve a view by fetching copies of the blocks."""
        return view_of_copy(await self.fetch(call.hit, layers=call.layers), call, self.fingerprint)

    async def store(
        self,
        tokens: Tokens,
        kv: Kv,
        *,
        extras: KeyExtras | str | bytes | None = None,
        first_block: int = 0,
        overwrite: bool = False,
        deadline_s: float | None = None,
    ) -> StoreResult:
        """Store the KV of the full blocks of `tokens`, from `first_block` on.

        Cluster failures never raise: the affected blocks are reported as refused, each with its
        error.

        Args:
            tokens: token ids of the prompt: a sequence, array or tensor of integers.
            kv: the KV from block `first_block` on: an array or tensor [layers, 2, kv_heads, tokens,
                head_size] of the fingerprint's element type, or one buffer per full block. It must
                not change until the store returns.
            extras: per-request inputs to the keys; a bare str or bytes is the cache salt.
            first_block: the first block to store, typically the first after a hit.
            overwrite: whether to replace existing blocks.
            deadline_s: time limit in seconds; None for `ClientSettings.store_deadline_s`.

        Raises:
            InvalidArgumentError: an argument is malformed, too small or of the wrong type.
            TooLargeError: a block exceeds 64 MiB.
        """
        self.use()
        call = self.preparation.store(
            tokens, kv, first_block, deadline_s, overwrite=overwrite, extras=extras
        )
        return await self.finish_store(call)

    async def finish_store(self, call: StoreCall) -> StoreResult:
        """Internal: run or continue a validated store."""
        return await self.use().store(call)

    async def delete(
        self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None
    ) -> Deletion:
        """Delete the full blocks of `tokens` and their descendants in the same segments.

        Other prompts lose the blocks that they share with this one.

        Returns:
            The number of blocks deleted. A block stored just before may not be counted, if
                replication delivers the deletion to a zone first. Its `unconfirmed` names the
                replicas and host nodes that may still serve the blocks.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: some block has no reachable replica; others may have been deleted.
        """
        unconfirmed: set[str] = set()
        count = await self.use().delete(token_array(tokens), check_extras(extras), 0, unconfirmed)
        return Deletion(count, 0, unconfirmed)

    async def touch(self, hit: Hit, *, lease_s: float = limits.LEASE_S_DEFAULT) -> int:
        """Mark the blocks of a hit as used and renew their lease on every replica.

        Cluster failures never raise.

        Returns:
            The number of blocks that are present.

        Raises:
            InvalidArgumentError: an argument is malformed or out of range.
        """
        operations = self.use()
        hit = calls.check_hit(hit, self.namespace, *self._digests)
        return await operations.touch(hit, calls.check_lease(lease_s))

    async def pin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> Pinned:
        """Protect the full blocks of `tokens` from eviction, until `unpin` of the same blocks.

        A block stays pinned while any pinned prompt needs it, and `kvorum pins` lists them all.
        Pinning a prompt twice makes one pin. A pin that is refused leaves every block as it was.

        Returns:
            The number of blocks that a replica has pinned and written to disk.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: some block has no reachable replica, the members have no quorum, or the
                pin limit is exceeded.
        """
        operations = self.use()
        keys = await operations.keys(token_array(tokens), check_extras(extras))
        with operations.unless_deleted():
            return Pinned(await self.pins.pin_prompt(keys))
        return Pinned(0)

    async def unpin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> int:
        """End the pin that `pin` has made of these full blocks. Other pins keep their blocks.

        Returns:
            The number of blocks that are present.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: some block has no reachable replica, or the members have no quorum.
        """
        operations = self.use()
        ids, checked = token_array(tokens), check_extras(extras)
        with operations.unless_deleted():
            await operations.begin(confirms_absence=True)
            stats = await operations.stat(ids, checked, Consistency.LINEARIZABLE)
            await self.pins.unpin_prompt([stat.key for stat in stats])
            if any(stat.reason for stat in stats):  # only the unpin has waited for a hung node
                stats += await operations.stat(ids, checked, Consistency.LINEARIZABLE)
            return len({stat.index for stat in stats if stat.reason is None})
        return 0

    async def stat(
        self,
        tokens: Tokens,
        *,
        extras: KeyExtras | str | bytes | None = None,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
    ) -> list[BlockStat]:
        """Describe the full blocks of `tokens` without reading or touching them.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: the client is not connected to the cluster.
        """
        return await self.use().stat(
            token_array(tokens), check_extras(extras), check_consistency(consistency)
        )

    async def topology(self) -> Topology:
        """Fetch the current cluster map; raises `KvorumError` if no node responds."""
        return await self.use().topology()

    async def status(self) -> list[NodeStatus]:
        """Return the status of every node, including unreachable ones.

        Raises:
            KvorumError: the cluster map cannot be fetched.
        """
        return await self.use().status()

    @property
    def stats(self) -> ClientStats:
        """A snapshot of this client's counters."""
        return self.operations.stats.snapshot()

    async def close(self) -> None:
        """End calls in flight and release all resources. Only `close` may be called afterwards."""
        if self._closed:
            return
        self._closed = True
        if self._loop is not None and os.getpid() == self._pid:  # a forked child shares the sockets
            await self.operations.close()

    async def __aenter__(self) -> Self:
        operations = self.use()
        try:
            await operations.start()
        except BaseException:  # cancelled: `__aexit__` will not run
            await self.close()
            raise
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()


def _call_with(
    driver: AsyncDriver, function: Callable[[AsyncDriver], Awaitable[T]]
) -> Awaitable[T]:
    return function(driver)
