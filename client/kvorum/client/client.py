"""AsyncClient: the public API, on asyncio. It checks arguments, and delegates."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from kvorum.client.buffers.tensors import Into, Kv
from kvorum.client.cluster.discovery import Target
from kvorum.client.ops import validation
from kvorum.client.ops.async_driver import Operations
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall, ViewCall
from kvorum.client.ops.validation import Preparation
from kvorum.client.ops.view import copied, show
from kvorum.client.policy import DEFAULT_POLICY, Consistency, NamespacePolicy, check_consistency
from kvorum.client.results import BlockStat, Fetched, Hit, KvView, StoreResult
from kvorum.client.security import Tls, call_metadata
from kvorum.client.settings import DEFAULT_SETTINGS, ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.topology import NodeStatus, Topology
from kvorum.client.transport.rpc import Pool
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_name
from kvorum.v1.malloc import tune


class AsyncClient:
    """One namespace of a cluster, under one fingerprint, for one event loop.

    Lookups, fetches and stores never raise because the cluster is in trouble: they answer with
    less, and say why. What is wrong with an argument raises before anything is sent. The client
    looks for the cluster in the background from its first use on.

    A client belongs to the process and the event loop that first used it. gRPC does not survive
    `fork`, so nor does a client made in the child: fork first, or start children by `spawn`.

    Attributes:
        namespace: name of the namespace.
        fingerprint: identity of the computation whose KV this client reads and writes.
        preparation: checks arguments.
        operations: what the methods do.

    Args:
        endpoints: host:port of one or more nodes; any of them leads to all.
        namespace: name of the namespace.
        fingerprint: identity of the computation whose KV this client reads and writes.
        zone: the client's own zone, whose nodes are asked first.
        token: the tenant's token; without `tls` it goes to loopback addresses only.
        tls: certificates; None for plain text.
        policy: policy of the namespace if it has to be made.
        create: whether to make the namespace if there is none.
        part: which part of each block this client reads and writes, from 0.
        writer: name of the engine whose ranks' parts belong together, equal for all its ranks;
            required for stores if the fingerprint has several parts.
        settings: deadlines, bounds and thresholds.

    Raises:
        InvalidArgumentError: an argument is malformed or out of its range.
    """

    def __init__(  # noqa: PLR0913  # all but one are given by name
        self,
        endpoints: str | Sequence[str],
        *,
        namespace: str,
        fingerprint: Fingerprint,
        zone: str | None = None,
        token: str | None = None,
        tls: Tls | None = None,
        policy: NamespacePolicy = DEFAULT_POLICY,
        create: bool = True,
        part: int = 0,
        writer: str | None = None,
        settings: ClientSettings = DEFAULT_SETTINGS,
    ) -> None:
        self.namespace = check_name(namespace, "namespace")
        self.fingerprint = validation.check_fingerprint(fingerprint)
        self._digests = fingerprint.digest(), fingerprint.alias().digest()
        self.preparation = Preparation(
            namespace, fingerprint, settings, validation.check_writer(writer)
        )
        target = Target(
            endpoints=validation.check_endpoints(endpoints, token=token, tls=tls),
            zone=validation.check_zone(zone),
            namespace=namespace,
            fingerprint=fingerprint,
            policy=policy,
            create=create,
            loopback_only=token is not None and tls is None,
        )
        self.operations = Operations(
            target,
            validation.check_part(part, fingerprint),
            Pool(tls, settings.channels_per_node),
            call_metadata(token),
            settings,
        )
        self._closed = False
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None

    def use(self) -> Operations:
        """Return the operations, if the client may be used here.

        Raises:
            InvalidArgumentError: it is closed, or belongs to another process or event loop.
        """
        if self._closed:
            raise InvalidArgumentError("the client is closed", field="client", limit="an open one")
        if os.getpid() != self._pid:
            raise InvalidArgumentError(
                f"the client was made in the process {self._pid}",
                field="client",
                limit="one that this process made",
            )
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            tune()
        if self._loop is not loop:
            raise InvalidArgumentError(
                "the client belongs to another event loop",
                field="client",
                limit="the event loop that used it first",
            )
        return self.operations

    async def connect(self, timeout_s: float = 5.0) -> None:
        """Reach the cluster and open the namespace, or say why that cannot be.

        Args:
            timeout_s: seconds to try for.

        Raises:
            NamespaceNotFoundError: there is no such namespace, and `create` is False.
            NamespaceConflictError: it exists with another fingerprint.
            UnauthenticatedError: the token is none of a tenant.
            PermissionDeniedError: the tenant may not use the namespace.
            ProtocolVersionError: the cluster speaks another version.
            UnavailableError: no node can be reached.
            DeadlineError: the time was too short to know.
        """
        operations = self.use()
        timeout_s = validation.check_seconds(timeout_s, 0.0, "timeout_s")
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

        Never raises because the cluster is in trouble: the hit is then empty or shorter, and has
        a reason. A prompt shorter than a block is a miss without a reason. At most the first
        8,192 blocks are looked up.

        Args:
            tokens: token ids of the prompt: a sequence, array or tensor of integers.
            extras: per-request inputs to the keys; a bare str or bytes is the cache salt.
            budget_s: seconds to wait for the cluster at most, after hashing the prompt. None for
                `ClientSettings.lookup_budget_s`. When it ends, the prefix confirmed so far is
                returned with the reason `TIMEOUT`.
            lease_s: seconds for which the cluster should keep what was found; 0 for no promise.
            consistency: of the strong tier; see `Consistency`. A fetch of the hit reads alike.

        Raises:
            InvalidArgumentError: an argument is malformed or out of its range.
        """
        self.use()
        call = self.preparation.lookup(tokens, budget_s, lease_s, consistency, extras)
        return await self.finish_lookup(call)

    async def finish_lookup(self, call: LookupCall) -> Hit:
        """Do a lookup, or what is left of it."""
        return await self.use().lookup(call)

    async def fetch(
        self,
        hit: Hit,
        *,
        into: Into | None = None,
        deadline_s: float | None = None,
        layers: tuple[int, int] | None = None,
    ) -> Fetched:
        """Read the blocks of a hit: the contiguous prefix that arrives intact and in time.

        Never raises because the cluster is in trouble: the prefix is then shorter, and has a
        reason. Every byte was checked against its writer's checksums before it counts.

        Args:
            hit: what `lookup` found, here or in another process.
            into: where to put the bytes: an array or tensor [layers, 2, kv_heads, tokens,
                head_size] in the fingerprint's element type with at least the hit's tokens, or one
                writable buffer that takes the blocks one after the other; None for fresh memory.
                Nobody else may use it until the fetch returns.
            deadline_s: seconds that it may take; None for the setting.
            layers: a range of layers (begin, end), which `into` then has; None for all.

        Raises:
            InvalidArgumentError: an argument is malformed, too small or of another type.
        """
        self.use()
        return await self.finish_fetch(self.preparation.fetch(hit, into, deadline_s, layers))

    async def finish_fetch(self, call: FetchCall) -> Fetched:
        """Do a fetch, or what is left of it."""
        return await self.use().fetch(call)

    async def view(
        self,
        hit: Hit,
        *,
        verify: bool = True,
        layers: tuple[int, int] | None = None,
        lease_s: float = limits.LEASE_S_DEFAULT,
    ) -> KvView:
        """Show the blocks of a hit where they lie, if a node on this machine shares its memory.

        Otherwise they are fetched, and the view is one of the client's own memory. Never raises
        because the cluster is in trouble.

        Args:
            hit: what `lookup` found.
            verify: whether to compare every byte with its writer's checksums before the view is
                handed out; without, the blocks are what the node holds, and nobody has looked.
            layers: a range of layers (begin, end); None for all.
            lease_s: seconds that the view is to last. It may end earlier: where the lookup's lease
                keeps the blocks, with that lease, or when a block is deleted or written over.

        Returns:
            The view: use it in a `with` statement, which raises `LeaseExpiredError` at its end if
            the blocks did not last that long, or call its `check` and `close`.

        Raises:
            InvalidArgumentError: an argument is malformed or out of its range.
        """
        operations = self.use()
        call = self.preparation.view(hit, layers, lease_s, verify=verify)
        shown = None
        if operations.plane.enabled:
            shown = await operations.plane.threads.work(lambda: show(operations, call))
        return shown or await self.finish_view(call)

    async def finish_view(self, call: ViewCall) -> KvView:
        """Show blocks that no node can show."""
        return copied(await self.fetch(call.hit, layers=call.layers), call, self.fingerprint)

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

        Never raises because the cluster is in trouble: the blocks in question are then refused,
        each with its error.

        Args:
            tokens: token ids of the prompt: a sequence, array or tensor of integers.
            extras: per-request inputs to the keys; a bare str or bytes is the cache salt.
            kv: the KV of the tokens from the block `first_block` on: an array or tensor [layers, 2,
                kv_heads, tokens, head_size] in the fingerprint's element type, or a sequence of
                buffers, one for each full block. It must not change until the store returns.
            first_block: the first block to store, for example behind a hit.
            overwrite: whether blocks that are there are replaced.
            deadline_s: seconds that it may take; None for the setting.

        Raises:
            InvalidArgumentError: an argument is malformed, too small or of another type.
            TooLargeError: a block is over 64 MiB.
        """
        self.use()
        call = self.preparation.store(
            tokens, kv, first_block, deadline_s, overwrite=overwrite, extras=extras
        )
        return await self.finish_store(call)

    async def finish_store(self, call: StoreCall) -> StoreResult:
        """Do a store, or what is left of it."""
        return await self.use().store(call)

    async def delete(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> int:
        """Delete the full blocks of `tokens`, and the blocks of their segments that continue them.

        A prompt that begins with the same tokens loses the blocks that it shares.

        Returns:
            How many went. One stored just now may not count: a zone may hear it from another first.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: no replica of some block could be told; others may be gone.
        """
        return await self.use().delete(token_array(tokens), check_extras(extras))

    async def touch(self, hit: Hit, *, lease_s: float = limits.LEASE_S_DEFAULT) -> int:
        """Mark the blocks of a hit as used and renew their lease, at every replica.

        Never raises because the cluster is in trouble.

        Returns:
            How many of the blocks are there.

        Raises:
            InvalidArgumentError: an argument is malformed or out of its range.
        """
        operations = self.use()
        hit = validation.check_hit(hit, self.namespace, *self._digests)
        return await operations.touch(hit, validation.check_lease(lease_s))

    async def pin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> int:
        """Keep the full blocks of `tokens` from eviction, at every replica that holds them.

        Returns:
            How many of the blocks are pinned somewhere.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: no replica of some block could be told, or it has too much under pins.
        """
        return await self.use().pin(token_array(tokens), check_extras(extras), pinned=True)

    async def unpin(self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None) -> int:
        """End a pin.

        Returns:
            How many of the blocks are there.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: no replica of some block could be told.
        """
        return await self.use().pin(token_array(tokens), check_extras(extras), pinned=False)

    async def stat(
        self,
        tokens: Tokens,
        *,
        extras: KeyExtras | str | bytes | None = None,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
    ) -> list[BlockStat]:
        """Describe the full blocks of `tokens`, without reading or touching them.

        Raises:
            InvalidArgumentError: `tokens` is malformed.
            KvorumError: the cluster is not known, and why.
        """
        return await self.use().stat(
            token_array(tokens), check_extras(extras), check_consistency(consistency)
        )

    async def topology(self) -> Topology:
        """Return the cluster map, freshly asked for.

        Raises:
            KvorumError: no node answers.
        """
        return await self.use().topology()

    async def status(self) -> list[NodeStatus]:
        """Return the state of every node, those that do not answer included.

        Raises:
            KvorumError: the cluster is not known, and why.
        """
        return await self.use().status()

    @property
    def stats(self) -> ClientStats:
        """What this client did so far."""
        return self.operations.stats.snapshot()

    async def close(self) -> None:
        """End the calls under way and everything else that this client started.

        It may be called again; nothing else may be called afterwards.
        """
        if self._closed:
            return
        self._closed = True
        if self._loop is not None and os.getpid() == self._pid:  # a child shares the sockets
            await self.operations.close()

    async def __aenter__(self) -> Self:
        operations = self.use()
        try:
            await operations.start()
        except BaseException:  # cancelled: `__aexit__` will not run
            await self.close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()
