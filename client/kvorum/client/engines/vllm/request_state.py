"""The state of one request in the connector's scheduler side."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.losses import LostTokens
from kvorum.client.engines.shared.request_owners import NO_OWNERS, RequestOwners
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.sources import SourceRun
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.provenance.adapter_files import Adapter
from kvorum.client.engines.vllm.provenance.adapters import resolved
from kvorum.client.engines.vllm.provenance.origins import Origin
from kvorum.client.engines.vllm.provenance.transfer_params import TransferLimits
from kvorum.client.engines.vllm.waiting.prefetch import Prefetch
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.core.status.account import Cause

_NO_MEDIA: Final[futures.Future[Sequence[str]]] = resolved(())


class _Prefix(Protocol):
    @property
    def tokens(self) -> int: ...


Found = TypeVar("Found", bound=_Prefix)


class Lookup(NamedTuple, Generic[Found]):
    """What the cluster had of a request's tokens at the time `started_s`.

    Attributes:
        epoch: of the audit ledger whose removed blocks have been cut off `found`.
        blocks: lists the blocks of `found`, which a request without a load may not need.
        suspects: the ids of a faulty writer's blocks. If there are any, nothing may be loaded.
        is_late: whether it has used up its time, and so may have missed stored blocks.
        deleted_end: the end of the first missing block, if a node knows that it was deleted; or 0.
        lost: what became of the tokens after the loadable ones, in their order.
        owners: of all that the request saves, whichever request has computed it.
    """

    found: Found
    extras: KeyExtras
    started_s: float
    epoch: int
    blocks: Callable[[], HitBlocks]
    suspects: Sequence[int] = ()
    is_late: bool = False
    deleted_end: int = 0
    lost: Sequence[LostTokens] = ()
    owners: RequestOwners = NO_OWNERS

    def replaces(self, earlier: Lookup[Found]) -> bool:
        """Return whether to prefer it to an earlier one. A timeout is no proof of an eviction."""
        is_comparable = self.extras == earlier.extras and self.epoch == earlier.epoch
        return not (self.is_late and is_comparable and self.found.tokens < earlier.found.tokens)


class Phase(IntEnum):
    """Where a request is in vLLM's scheduler. It may skip phases, but never goes back."""

    WAITING = auto()
    """It has no pages. Only now can it get a hit, so a failed load is not repeated."""
    ALLOCATED = auto()
    """It has pages, which it computes or another connector loads."""
    LOADING = auto()
    """It has pages for a load by this connector. That may have ended, and can still be undone."""
    RUNNING = auto()
    """It has been in a step."""
    OUTDATED = auto()
    """It has no pages, and its lookup no longer applies. A new state will replace this one."""


class LoadPhase(Enum):
    """What became of a request's hit.

    UNDECIDED -> WANTED -> QUEUED -> FAILED or GIVEN_UP. The first can also become DECLINED
    or AUDITED.
    """

    UNDECIDED = auto()
    DECLINED = auto()
    """Computing is faster."""
    WANTED = auto()
    """It waits for pages."""
    QUEUED = auto()
    """The load is queued, running or complete."""
    FAILED = auto()
    """Only a part has arrived, or nothing."""
    GIVEN_UP = auto()
    """The load waited too long to start. The cluster still has the hit."""
    AUDITED = auto()
    """It computes its whole prompt without any cache, to compare that with the hit."""
    REMOTE = auto()
    """From the start: another connector loads it from a prefill engine, which also saves it."""


class SavePhase(Enum):
    """Whether a request saves its next blocks."""

    SAVING = auto()
    STOPPED = auto()
    """A save was skipped or failed, and no lookup could reach the blocks after it."""


class Contents(NamedTuple):
    """What one comparison of a part adds to `Audit.groups` and `Audit.ids`."""

    groups: Collection[int]
    ids: Collection[int]


@dataclass(slots=True)
class Audit:
    """The tokens of a hit from `start` to `end`, which the engine computes to compare them.

    Attributes:
        reason: `DISPUTED` if it follows a difference, and so is outside of the budget.
        suspects: the `Lookup.suspects` that it is to verify.
        window_ends: the ends of those that are windows or states, and that others may have loaded.
        all_groups: the number of KV cache groups with attention layers, if a part may lack some.
        blocks: those of the hit, from the first comparison on.
        distances: of each layer, for the parts that have been compared.
        groups: the KV cache groups of which each part has layers.
        ids: the blocks that each part covers to their end.
        has_gaps: whether a stored block could not be fetched.
        has_deleted: whether it has ended by deleting a faulty writer's blocks.
        planned_end: the end of the tokens whose comparisons have been planned, step by step.
        running: the steps whose comparisons have not ended.
    """

    start: int
    end: int
    reason: Unloaded = Unloaded.AUDIT
    suspects: Sequence[int] = ()
    window_ends: Sequence[int] = ()
    all_groups: int = 0
    blocks: HitBlocks | None = None
    distances: dict[Part, list[float]] = field(default_factory=dict)
    groups: dict[Part, set[int]] = field(default_factory=dict)
    ids: dict[Part, set[int]] = field(default_factory=dict)
    has_gaps: bool = False
    has_deleted: bool = False
    planned_end: int = 0
    running: int = 0

    def add(self, parts: Mapping[Part, Contents], distances: Sequence[Sequence[float]]) -> None:
        """Record a comparison of parts. It ends at a block that is missing."""
        if len(distances) < len(parts):
            self.has_gaps = True
        for (part, contents), layers in zip(parts.items(), distances, strict=False):
            self.distances.setdefault(part, []).extend(layers)
            self.groups.setdefault(part, set()).update(contents.groups)
            self.ids.setdefault(part, set()).update(contents.ids)


@dataclass(slots=True)
class Checkpoints:
    """Where a request saves a window or recurrent state.

    Attributes:
        ends: the positions that it has yet to save.
        boundaries: where vLLM has yet to keep one in its own cache, in order.
        planned: the packs and rows whose saves have been planned.
    """

    ends: list[int] = field(default_factory=list)
    boundaries: list[int] = field(default_factory=list)
    planned: set[tuple[int, int, int]] = field(default_factory=set)

    def advance(self, request: Request, computed_tokens: int) -> None:
        """Give vLLM the next boundary. It takes one for each step."""
        self.boundaries = [end for end in self.boundaries if end > computed_tokens]
        if self.boundaries:
            request.shared_prefix_boundary = self.boundaries[0]


@dataclass(slots=True)
class RequestState(Generic[Found]):
    """The progress of one request since it arrived, was preempted or became outdated.

    Attributes:
        restarts: how often it has become outdated since it last ran.
        usable_tokens: its tokens but the last, which vLLM must compute itself.
        adapter: the adapter that it is expected to run with, and so is looked up for.
        media: the identities of its `mm_features`.
        prefetch: copies the remote blocks of its hit until it has pages.
        origin: set once `adapter` and `media` are known, and before it gets pages.
        params: what its caller asked of Kvorum.
        limits: what its other `kv_transfer_params` allow.
        error: why some of those are ignored.
        unknown_param: a key of its `kv_transfer_params` that may change its KV. It then only loads.
        pending: the lookup in progress. Its result is a cause if the request bypasses the cache.
        lookup: the latest finished lookup.
        no_lookup: why it computes its prompt, if it has none.
        load_limit_s: the time limit of its load.
        load_failure: why it computes what that has not delivered.
        audit: set from the choice of its hit until its last comparison starts.
        audit_wait_s: when it first waited for the audit of another request; 0 until then.
        unloaded: why it computes tokens that could be loaded, unless its load has failed.
        found_tokens: end of the stored tokens that it could use.
        loadable_tokens: end of those that also have a window or state, if the model needs one.
        start_tokens: where its computation started; None until then.
        end_tokens: where its latest step ends.
        local_tokens: tokens found in vLLM's own cache.
        hit_tokens: end of the tokens that were offered to vLLM.
        sources: where those come from, once it has pages for them.
        saved_tokens: leading tokens that the cluster holds or that are being saved.
        complete_tokens: leading tokens that were ready to be saved.
        is_bypassing: whether its own inputs keep its KV from being identified.
        is_unverified: whether it may have reused KV of vLLM's caches that must not be saved.
        is_reuse_checked: whether that KV has been compared with its lookup.
        is_finite: False once a worker has found a NaN or an infinity in its KV.
        is_disputed: whether its hit may be wrong. It then neither loads nor saves.
        is_unerasable: whether a node would not have kept its owner. It then saves nothing more.
    """

    request: Request
    preemptions: int
    restarts: int
    usable_tokens: int
    adapter: futures.Future[Adapter]
    pending_since_s: float
    media: futures.Future[Sequence[str]] = _NO_MEDIA
    prefetch: Prefetch = field(default_factory=Prefetch)
    checkpoints: Checkpoints = field(default_factory=Checkpoints)
    phase: Phase = Phase.WAITING
    load: LoadPhase = LoadPhase.UNDECIDED
    save: SavePhase = SavePhase.SAVING
    origin: Origin | None = None
    params: RequestParams = field(default_factory=RequestParams)
    limits: TransferLimits = field(default_factory=TransferLimits)
    error: str | None = None
    unknown_param: str | None = None
    pending: futures.Future[Lookup[Found] | Cause] | None = None
    lookup: Lookup[Found] | None = None
    no_lookup: Cause = Cause.BYPASSED
    load_limit_s: float = 0.0
    load_failure: Cause = Cause.EVICTED
    audit: Audit | None = None
    audit_wait_s: float = 0.0
    unloaded: Unloaded = Unloaded.NOT_REQUESTED
    found_tokens: int = 0
    loadable_tokens: int = 0
    start_tokens: int | None = None
    end_tokens: int = 0
    local_tokens: int = 0
    hit_tokens: int = 0
    sources: Sequence[SourceRun] = ()
    saved_tokens: int = 0
    complete_tokens: int = 0
    is_bypassing: bool = False
    is_unverified: bool = False
    is_reuse_checked: bool = False
    is_finite: bool = True
    is_disputed: bool = False
    is_unerasable: bool = False

    @property
    def save_tokens_max(self) -> int:
        """The leading tokens that its caller allows to be saved."""
        return self.limits.save_tokens if self.params.save else 0

    def advance(self, phase: Phase) -> None:
        """Enter a phase unless it has passed: vLLM allocates again after a load, for example."""
        self.phase = max(self.phase, phase)

    def stop_saving(self) -> None:
        """Save no further block."""
        self.save = SavePhase.STOPPED

    def give_up_load(self) -> None:
        """Compute the hit, whose load has waited too long to start."""
        self.load = LoadPhase.GIVEN_UP
        self.audit = None

    def drop_lookup(self) -> None:
        """Discard the request's keys, without which it neither loads nor saves."""
        if self.pending is not None:
            self.pending.cancel()
        self.pending = None
        self.lookup = None
