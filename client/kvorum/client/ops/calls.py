"""Validated arguments and progress of one lookup, fetch, store or view.

`SyncDriver` records its progress and failures in the call, and `AsyncDriver` continues from there.
Deadlines are in seconds of `time.monotonic`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.sources import Source
from kvorum.client.buffers.tensors import Array
from kvorum.client.history.operation import Operation
from kvorum.client.ops.planner import LookupBudget, LookupPlan
from kvorum.client.policy import Consistency
from kvorum.client.results import FetchOutcome, Hit, StoredBlock
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import Chain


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
        plan: the responses that the caller's thread received, if any.
        budget_is_default: whether the caller gave no budget, so the strong tier may extend it.
    """

    tokens: Array
    blocks: int
    budget_s: float | None
    lease_s: float
    budget: LookupBudget | None = None
    chain: Chain | None = None
    plan: LookupPlan | None = None
    consistency: Consistency = Consistency.LINEARIZABLE
    budget_is_default: bool = False
    extras: KeyExtras | None = None


@dataclass(slots=True)
class FetchCall(_Call):
    """One fetch. `partial` is what the caller's thread has already received."""

    hit: Hit
    destination: Destination
    layers: tuple[int, int] | None
    deadline: float
    partial: FetchOutcome | None = None


@dataclass(slots=True)
class StoreCall(_Call):
    """One store of blocks `first_block` to `blocks`. Both dicts are keyed by chain position."""

    tokens: Array
    source: Source
    first_block: int
    blocks: int
    writer: str
    overwrite: bool
    deadline: float
    results: dict[int, StoredBlock] = field(default_factory=dict)
    history_ops: dict[int, Operation] = field(default_factory=dict)
    extras: KeyExtras | None = None

    def remaining(self) -> list[int]:
        """Return the positions of the blocks without a result, in order."""
        positions = range(self.first_block, self.blocks)
        if not self.results:
            return list(positions)
        return [at for at in positions if at not in self.results]


class ViewCall(NamedTuple):
    """One zero-copy view."""

    hit: Hit
    layers: tuple[int, int] | None
    lease_s: float
    verify: bool
    deadline: float
