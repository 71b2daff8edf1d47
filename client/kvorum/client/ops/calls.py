"""Validates public API arguments and turns them into call objects before anything is sent.

Each `check_*` function returns the normalized value or raises `InvalidArgumentError`.

A call object also holds its progress: `ops.blocking` records results and failures in it, and
`AsyncDriver` continues from there. Deadlines are in seconds of `time.monotonic`.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.buffers.destinations import Destination, open_destination
from kvorum.client.buffers.sources import Source, open_source
from kvorum.client.buffers.tensors import Into, Kv
from kvorum.client.config.policy import Consistency, check_consistency
from kvorum.client.config.settings import DEFAULT_SETTINGS, ClientSettings, Tls
from kvorum.client.history.operation import Operation
from kvorum.client.ops.codec import decoding_destination
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import Prompt
from kvorum.client.types.results import FetchOutcome, Hit, StoredBlock
from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import (
    DeadlineError,
    FingerprintError,
    InvalidArgumentError,
    KvorumError,
    shown,
)
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import Chain
from kvorum.core.layout import BlockLayout
from kvorum.core.parsing.values import is_loopback_host, split_address, split_list
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_integer, check_name

_ENDPOINTS_MAX: Final = 64
_SECONDS_MAX: Final = 3_600.0
_THREAD_WRITER: Final[ContextVar[str | None]] = ContextVar("writer", default=None)
SINGLE_WRITER: Final = "single"
_WRITER: Final = f"1 to {limits.NAME_CHARS_MAX} characters, equal for all ranks of one engine"
_NUMBERS: Final = (float, int)
_LINEARIZABLE: Final = Consistency.LINEARIZABLE
_GIB: Final = 1 << 30
_SIZE_BYTES: Final = attrgetter("size_bytes")


@dataclass(slots=True)
class FailedAttempts:
    """Nodes that failed in the caller's thread.

    Attributes:
        late: did not start responding in time.
        stalled: stopped making progress during a transfer.
        failed: responded with an error.
    """

    late: list[str] = field(default_factory=list)
    stalled: list[str] = field(default_factory=list)
    failed: list[tuple[str, KvorumError]] = field(default_factory=list)


@dataclass(slots=True)
class _Call:
    """State common to all calls. `started_ns` is 0 unless a history is recorded."""

    failures: FailedAttempts | None = field(default=None, init=False)
    started_ns: int = field(default=0, init=False)
    created_s: float = field(default_factory=time.perf_counter, init=False)

    def failed_attempts(self) -> FailedAttempts:
        """Return `failures`, creating it on first use."""
        if self.failures is None:
            self.failures = FailedAttempts()
        return self.failures

    def record_error(self, node: str, error: KvorumError, *, in_transfer: bool = False) -> None:
        """Record an error. A timeout is a stall if payload was being transferred."""
        failures = self.failed_attempts()
        if isinstance(error, DeadlineError):
            (failures.stalled if in_transfer else failures.late).append(node)
        else:
            failures.failed.append((node, error))


@dataclass(slots=True)
class LookupCall(_Call):
    """One lookup.

    Attributes:
        blocks: number of full blocks in the prompt.
        budget_s: time to wait for the cluster; None for the adaptive budget.
        budget: the time left; starts after the prompt is hashed.
        plan: the responses so far, if any.
        local_hit: what the caller's thread found at the home, if other hosts may have more.
        budget_is_default: whether the caller gave no budget, so the strong tier may extend it.
    """

    tokens: Prompt
    blocks: int
    budget_s: float | None
    lease_s: float
    consistency: Consistency = Consistency.LINEARIZABLE
    budget_is_default: bool = False
    extras: KeyExtras | None = None
    budget: LookupBudget | None = None
    chain: Chain | None = None
    plan: LookupPlan | None = None
    local_hit: Hit | None = None


@dataclass(slots=True)
class FetchCall(_Call):
    """One fetch.

    Attributes:
        partial: what the caller's thread has already received.
        independent: whether blocks after a missing one are useful too.
        after_send: work for the caller's thread while the node processes a request.
        checksums: if set, gets the writer's packed checksums of each received block, by position.
    """

    hit: Hit
    destination: Destination
    layers: tuple[int, int] | None
    deadline: float
    partial: FetchOutcome | None = None
    independent: bool = False
    after_send: Callable[[], None] | None = None
    checksums: dict[int, bytes] | None = None


@dataclass(slots=True)
class StoreCall(_Call):
    """One store of blocks `first_block` to `blocks`. Both dicts are keyed by chain position.

    `encoded` keeps all blocks as the caller's thread encoded them, for a retry on the event loop.
    `attempt` is that thread's strong-tier write, which may have left unknown outcomes in `results`.
    """

    tokens: Prompt
    source: Source
    first_block: int
    blocks: int
    writer: str
    overwrite: bool
    deadline: float
    results: dict[int, StoredBlock] = field(default_factory=dict)
    history_ops: dict[int, Operation] = field(default_factory=dict)
    extras: KeyExtras | None = None
    encoded: tuple[CodecPolicy, Source] | None = None
    attempt: WriteAttempt | None = None

    def remaining(self) -> list[int]:
        """Return the positions of the blocks without a result, in order."""
        positions = range(self.first_block, self.blocks)
        if not self.results:
            return list(positions)
        return [at for at in positions if at not in self.results]

    def gather(self) -> None:
        """Copy deferred blocks now, so that no other thread or connection waits for their owner."""
        if isinstance(self.source, DeferredBlocks):
            self.source.gathered()


class ViewCall(NamedTuple):
    """One zero-copy view."""

    hit: Hit
    layers: tuple[int, int] | None
    lease_s: float
    verify: bool
    deadline: float


def check_endpoints(
    endpoints: str | Sequence[str], *, token: str | None, tls: Tls | None
) -> tuple[str, ...]:
    """Validate the endpoints and return them as a tuple."""
    listed = split_list(endpoints) if isinstance(endpoints, str) else tuple(endpoints)
    if not 1 <= len(listed) <= _ENDPOINTS_MAX:
        raise InvalidArgumentError(
            f"got {len(listed)} endpoints", field="endpoints", limit=f"1 to {_ENDPOINTS_MAX}"
        )
    for at, endpoint in enumerate(listed):
        split_address(endpoint, f"endpoints[{at}]")
        check_token_transport(endpoint, f"endpoints[{at}]", token=token, tls=tls)
    return listed


def check_token_transport(address: str, field: str, *, token: str | None, tls: Tls | None) -> None:
    """Reject sending a token in plain text to another machine."""
    if token is None or tls is not None:
        return
    if not is_loopback_host(split_address(address)[0]):
        raise InvalidArgumentError(
            f"refusing to send a token to {address} in plain text",
            field=field,
            limit="a loopback address, or tls",
        )


def check_zone(zone: str | None) -> str | None:
    """Validate an optional zone name."""
    return None if zone is None else check_name(zone, "zone")


def check_fingerprint(fingerprint: Fingerprint) -> Fingerprint:
    """Validate that the fingerprint describes storable blocks; see `BlockLayout.of`."""
    if not isinstance(fingerprint, Fingerprint):
        raise FingerprintError(
            f"fingerprint is {shown(fingerprint)}", field="fingerprint", limit="a Fingerprint"
        )
    if fingerprint.layout != "opaque":
        BlockLayout.of(fingerprint)
    return fingerprint


def check_part(part: int, fingerprint: Fingerprint) -> int:
    """Validate a part index against the fingerprint."""
    return check_integer(part, 0, fingerprint.parts - 1, "part")


def check_writer(writer: str | None) -> str | None:
    """Validate an optional writer name."""
    if writer is None or (isinstance(writer, str) and 1 <= len(writer) <= limits.NAME_CHARS_MAX):
        return writer
    raise InvalidArgumentError(f"writer is {shown(writer)}", field="writer", limit=_WRITER)


@contextlib.contextmanager
def writing_as(writer: str | None) -> Iterator[None]:
    """Give the stores that this thread starts a writer name other than their client's."""
    token = _THREAD_WRITER.set(writer)
    try:
        yield
    finally:
        _THREAD_WRITER.reset(token)


def require_writer(writer: str | None, fingerprint: Fingerprint) -> str:
    """Return the writer name for a store; only multi-part blocks require one.

    Unnamed clients count as one writer, so that equal blocks get equal groups.
    """
    writer = _THREAD_WRITER.get() or writer
    if writer is None and fingerprint.parts > 1:
        raise InvalidArgumentError(
            f"writer is required for blocks of {fingerprint.parts} parts",
            field="writer",
            limit=_WRITER,
        )
    return writer or SINGLE_WRITER


def check_seconds(
    value: float | None, default: float, field: str, max_s: float = _SECONDS_MAX
) -> float:
    """Validate a duration of 0 to `max_s` seconds; None selects `default`."""
    if value is None:
        return default
    if type(value) in _NUMBERS and 0.0 <= value <= max_s:
        return float(value)
    number = isinstance(value, int | float) and not isinstance(value, bool)
    if not number or not math.isfinite(value) or not 0 <= value <= max_s:
        raise InvalidArgumentError(
            f"{field} is {shown(value)}", field=field, limit=f"0 to {max_s:.0f} seconds"
        )
    return float(value)


def check_lease(lease_s: float) -> float:
    """Validate a lease of 0 to `limits.LEASE_S_MAX` seconds."""
    if type(lease_s) in _NUMBERS and 0.0 <= lease_s <= limits.LEASE_S_MAX:
        return float(lease_s)
    return check_seconds(lease_s, 0.0, "lease_s", limits.LEASE_S_MAX)


def check_hit(hit: Hit, namespace: str, *digests: bytes) -> Hit:
    """Validate that a hit belongs to this namespace and one of these fingerprint digests."""
    if not isinstance(hit, Hit):
        raise InvalidArgumentError(f"hit is {shown(hit)}", field="hit", limit="a Hit")
    if hit.blocks and (hit.namespace != namespace or hit.fingerprint_digest not in digests):
        raise InvalidArgumentError(
            f"hit belongs to another namespace or fingerprint (namespace {hit.namespace})",
            field="hit",
            limit=f"a hit from namespace {namespace} with this client's fingerprint",
        )
    return hit


def check_layers(
    layers: tuple[int, int] | range | None, fingerprint: Fingerprint
) -> tuple[int, int] | None:
    """Validate a layer range; None selects all layers."""
    if layers is None:
        return None
    count = 0 if fingerprint.layout == "opaque" else BlockLayout.of(fingerprint).layers
    limit = f"(begin, end) with 0 <= begin < end <= {count}"
    if not count:
        raise InvalidArgumentError(
            "opaque blocks have no layers", field="layers", limit="None for opaque blocks"
        )
    if isinstance(layers, range) and layers.step == 1:
        layers = layers.start, layers.stop
    if not isinstance(layers, Sequence) or isinstance(layers, range) or len(layers) != 2:
        raise InvalidArgumentError(f"layers is {shown(layers)}", field="layers", limit=limit)
    begin, end = layers
    if not all(isinstance(at, int) and not isinstance(at, bool) for at in (begin, end)):
        raise InvalidArgumentError(
            f"layers must be integers, got {shown(layers)}", field="layers", limit=limit
        )
    if not 0 <= begin < end <= count:
        raise InvalidArgumentError(f"layers is ({begin}, {end})", field="layers", limit=limit)
    return begin, end


class CallValidator:
    """Builds call objects from the arguments of `AsyncClient` and `Client` methods."""

    def __init__(
        self, namespace: str, fingerprint: Fingerprint, settings: ClientSettings, writer: str | None
    ) -> None:
        self._namespace = namespace
        self._fingerprint = fingerprint
        self._digests = fingerprint.digest(), fingerprint.alias().digest()
        self._settings = settings
        self._writer = writer

    def lookup(
        self,
        tokens: Tokens,
        budget_s: float | None,
        lease_s: float,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        extras: KeyExtras | str | bytes | None = None,
    ) -> LookupCall:
        """Validate a lookup."""
        budget_is_default = budget_s is None
        if budget_s is None:
            budget_s = self._settings.lookup_budget_s
        else:
            budget_s = check_seconds(budget_s, 0.0, "budget_s")
        lease_s = check_lease(lease_s)
        array = token_array(tokens)
        return LookupCall(
            array,
            array.size // self._fingerprint.block_tokens,
            budget_s,
            lease_s,
            _LINEARIZABLE if consistency is _LINEARIZABLE else check_consistency(consistency),
            budget_is_default,
            None if extras is None else check_extras(extras),
        )

    def fetch(
        self,
        hit: Hit,
        into: Into | None,
        deadline_s: float | None,
        layers: tuple[int, int] | None,
    ) -> FetchCall:
        """Validate a fetch and open its destination."""
        hit = check_hit(hit, self._namespace, *self._digests)
        sizes = list(map(_SIZE_BYTES, hit.blocks))
        limit_s = self.fetch_deadline_s(sum(sizes)) if deadline_s is None else 0.0
        deadline = time.monotonic() + check_seconds(deadline_s, limit_s, "deadline_s")
        if layers is not None:
            layers = check_layers(layers, self._fingerprint)
        destination = open_destination(into, self._fingerprint, sizes, layers)
        destination = decoding_destination(destination, self._fingerprint, layers)
        call = FetchCall(hit, destination, layers, deadline)
        if self._settings.history is not None:
            call.started_ns = time.monotonic_ns()
        return call

    def store(
        self,
        tokens: Tokens,
        kv: Kv,
        first_block: int,
        deadline_s: float | None,
        *,
        overwrite: bool,
        extras: KeyExtras | str | bytes | None = None,
    ) -> StoreCall:
        """Validate a store and open its source."""
        array = token_array(tokens)
        blocks = array.size // self._fingerprint.block_tokens
        first_block = check_integer(first_block, 0, blocks, "first_block")
        source = open_source(kv, self._fingerprint, blocks - first_block)
        count = blocks - first_block
        limit_s = self.store_deadline_s(sum(source.frame_sizes(0)) * count if count > 1 else 0)
        deadline = time.monotonic() + check_seconds(deadline_s, limit_s, "deadline_s")
        writer = require_writer(self._writer, self._fingerprint)
        return StoreCall(
            array,
            source,
            first_block,
            blocks,
            writer,
            overwrite=bool(overwrite),
            deadline=deadline,
            extras=None if extras is None else check_extras(extras),
        )

    def view(
        self, hit: Hit, layers: tuple[int, int] | None, lease_s: float, *, verify: bool
    ) -> ViewCall:
        """Validate a view."""
        hit = check_hit(hit, self._namespace, *self._digests)
        layers = check_layers(layers, self._fingerprint)
        lease_s = check_lease(lease_s) or limits.LEASE_S_DEFAULT
        deadline = time.monotonic() + self.fetch_deadline_s(sum(map(_SIZE_BYTES, hit.blocks)))
        return ViewCall(hit, layers, lease_s, verify=bool(verify), deadline=deadline)

    def fetch_deadline_s(self, size_bytes: int) -> float:
        """Return the time limit of a fetch of this size."""
        limit_s = self._settings.fetch_deadline_s
        is_default = limit_s == DEFAULT_SETTINGS.fetch_deadline_s
        return limit_s * max(1, size_bytes / _GIB) if is_default else limit_s

    def store_deadline_s(self, size_bytes: int) -> float:
        """Return the time limit of a store of this size."""
        limit_s = self._settings.store_deadline_s
        is_default = limit_s == DEFAULT_SETTINGS.store_deadline_s
        return limit_s * max(1, size_bytes / _GIB) if is_default else limit_s
