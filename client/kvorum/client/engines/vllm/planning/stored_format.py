"""What the scheduler needs of a stored format: which segments a request loads, saves and audits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from kvorum.client import Client
from kvorum.client.cluster.usage_meter import BilledBlocks
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.sources import SourceRun
from kvorum.client.engines.vllm.messages.transfers import Segment
from kvorum.client.engines.vllm.planning.lookups import HitFinder
from kvorum.client.engines.vllm.request_state import Audit, Contents, Found, Lookup, RequestState

Tables: TypeAlias = Sequence[list[int]]
"""A request's pages, by KV cache group. Page 0 stands for one that vLLM has not kept."""


class RequestPages(NamedTuple):
    """Where a request has its KV once the step that is being planned has run.

    Attributes:
        states: by group and position, the pages in which that step leaves recurrent state.
        is_saved: returns whether another request saves the block that ends with a page, too
            recently for this one's lookup.
    """

    tables: Tables
    states: Mapping[tuple[int, int], int]
    is_saved: Callable[[int], bool]


class LoadPlan(NamedTuple):
    """The segments of a load, where their tokens come from, and what stands for those in a bill."""

    segments: Sequence[Segment]
    sources: Sequence[SourceRun]
    billed: BilledBlocks


class Uncopied(NamedTuple):
    """What a prefetch has yet to deliver of a load, and where the hit would end without that."""

    tokens: int
    size_bytes: int
    hit_end: int


class Comparison(NamedTuple):
    """The segments that an audit compares for one part, and what those contain."""

    part: Part
    contents: Contents
    segments: Sequence[Segment]


class StoredFormat(HitFinder[Found], Protocol):
    """The methods below are for the scheduler's thread.

    A load is from a request's `local_tokens` to a token `end`.
    """

    loads_in_part: bool
    """Whether vLLM can use the leading pages of a load that has failed."""

    def use(self, client: Client) -> None:
        """Switch to the namespace of another client."""

    def usable_end(self, tokens: int) -> int:
        """Return the end of the longest hit that a request with so many tokens waits for."""

    def round_down(self, tokens: int) -> int:
        """Return the last position up to `tokens` at which stored KV ends."""

    def pages_for(self, tokens: int) -> int:
        """Return about how many pages a request needs for so many more tokens."""

    def whole_audit_end(self, state: RequestState[Found], found: Found) -> int:
        """Return where an audit of a request's whole hit ends."""

    def shorten_for_audit(self, state: RequestState[Found], found: Found, end: int) -> int:
        """Choose whether to audit the end of a hit, and return the end of the tokens to load."""

    def shared_keys(self, state: RequestState[Found], found: Found, end: int) -> Collection[bytes]:
        """Identify the hits that a load gives vLLM's own cache, starting with the first."""

    def uncopied(self, state: RequestState[Found], found: Found, end: int) -> Uncopied | None:
        """Return what a request's prefetch lacks of a load, if anything."""

    def plan_load(
        self, state: RequestState[Found], found: Found, tables: Tables, end: int
    ) -> LoadPlan:
        """Return the load into the pages that a request has just got."""

    def plan_checkpoints(self, state: RequestState[Found], start: int, *, may_save: bool) -> None:
        """Set the `checkpoints` of a request that will compute from the token `start` on."""

    def save_again(
        self, state: RequestState[Found], found: Found, start: int | None = None
    ) -> None:
        """Make a request save what it has found after the token `start`, or else on other hosts."""

    def save_end(self, state: RequestState[Found], end: int) -> int:
        """Return the `saved_tokens` of a request once it has saved the tokens up to `end`."""

    def plan_save(
        self, state: RequestState[Found], lookup: Lookup[Found], pages: RequestPages, end: int
    ) -> list[Segment]:
        """Return what the cluster lacks after a request's `saved_tokens`, up to the token `end`."""

    def plan_audit(
        self, state: RequestState[Found], lookup: Lookup[Found], pages: RequestPages, audit: Audit
    ) -> list[Comparison]:
        """Return what to compare after the step that is being planned, and set `audit.blocks`."""
