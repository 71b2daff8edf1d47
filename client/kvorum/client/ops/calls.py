"""Calls: lookups, fetches and stores under way, and what was learned before the general way begins.

The direct way of the synchronous client begins a call in its caller's thread. Where anything is out
of the ordinary it leaves the rest, and what it learned, to the general way on the event loop.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.sources import Source
from kvorum.client.buffers.tensors import Array
from kvorum.client.history.operation import Operation
from kvorum.client.ops.lookup import LookupBudget, LookupState
from kvorum.client.policy import Consistency
from kvorum.client.results import FetchOutcome, Hit, StoredBlock
from kvorum.core.errors import KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import Chain


@dataclass(slots=True)
class Trouble:
    """What the direct way met.

    Attributes:
        late: nodes that did not begin to answer in their usual time.
        stalled: nodes that made no progress in the middle of a transfer.
        failed: nodes with the errors that they answered.
    """

    late: list[str] = field(default_factory=list)
    stalled: list[str] = field(default_factory=list)
    failed: list[tuple[str, KvorumError]] = field(default_factory=list)


@dataclass(slots=True)
class _Call:
    """What all calls have in common.

    Attributes:
        trouble: what else was learned; None if nothing was.
        begun_ns: when it began, by `time.monotonic_ns`; 0 if no history is recorded.
    """

    trouble: Trouble | None = field(default=None, init=False)
    begun_ns: int = field(default=0, init=False)

    def note(self) -> Trouble:
        """Return what was learned, to be added to: there is trouble."""
        if self.trouble is None:
            self.trouble = Trouble()
        return self.trouble


@dataclass(slots=True)
class LookupCall(_Call):
    """One lookup.

    Attributes:
        tokens: token ids of the prompt.
        blocks: its full blocks.
        budget_s: seconds to wait for the cluster; None for the default budget.
        lease_s: seconds for which to lease what is found.
        budget: the time left; None before the prompt is hashed, which the budget does not cover.
        chain: keys of the prompt, once hashed.
        state: the responses that the caller's thread received; None if there were none.
        consistency: how fresh the answer must be, on the strong tier.
        is_patient: whether the budget may be as long as the strong tier needs.
        extras: per-request inputs to the keys.
    """

    tokens: Array
    blocks: int
    budget_s: float | None
    lease_s: float
    budget: LookupBudget | None = None
    chain: Chain | None = None
    state: LookupState | None = None
    consistency: Consistency = Consistency.LINEARIZABLE
    is_patient: bool = False
    extras: KeyExtras | None = None


@dataclass(slots=True)
class FetchCall(_Call):
    """One fetch.

    Attributes:
        hit: whose blocks are fetched.
        destination: where the bytes go.
        layers: range of layers; None for all.
        end: when to stop, in seconds of the monotonic clock.
        earlier: what has come already.
    """

    hit: Hit
    destination: Destination
    layers: tuple[int, int] | None
    end: float
    earlier: FetchOutcome | None = None


@dataclass(slots=True)
class StoreCall(_Call):
    """One store.

    Attributes:
        tokens: token ids of the prompt.
        source: the bytes of its blocks from `first_block` on.
        first_block: the first block to store.
        blocks: full blocks of the prompt.
        writer: name of the group of workers whose parts belong together.
        overwrite: whether blocks that are there are replaced.
        end: when to stop, in seconds of the monotonic clock.
        done: results so far, by position of the block in the chain.
        begun: what a history says of it, likewise.
        extras: per-request inputs to the keys.
    """

    tokens: Array
    source: Source
    first_block: int
    blocks: int
    writer: str
    overwrite: bool
    end: float
    done: dict[int, StoredBlock] = field(default_factory=dict)
    begun: dict[int, Operation] = field(default_factory=dict)
    extras: KeyExtras | None = None

    def left(self) -> list[int]:
        """Return the positions of the blocks that have no result yet, in order."""
        positions = range(self.first_block, self.blocks)
        if not self.done:
            return list(positions)
        return [at for at in positions if at not in self.done]


class ViewCall(NamedTuple):
    """One view.

    Attributes:
        hit: whose blocks are shown.
        layers: range of layers; None for all.
        lease_s: seconds that the view is to last.
        verify: whether to compare checksums.
        end: when to stop, in seconds of the monotonic clock.
    """

    hit: Hit
    layers: tuple[int, int] | None
    lease_s: float
    verify: bool
    end: float
