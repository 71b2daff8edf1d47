"""What the connector uses of vLLM's requests. The fakes of the quick tests implement it too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any, Protocol


class TokenIds(Protocol):
    """A read-only view of a request's tokens, which grow. A slice is a copy."""

    def __getitem__(self, positions: slice, /) -> list[int]:
        """Copy some of them."""


class Request(Protocol):
    """vLLM's `Request` in every supported release. `releases` reads what only some have.

    Attributes:
        arrival_time: in seconds since the epoch.
        priority: lower ones are admitted first, with the scheduling policy `priority`.
        status: a `RequestStatus`.
        all_token_ids: the prompt and the output, without drafts and tokens still being sampled.
        num_computed_tokens: includes the tokens of a step once the connector has planned it, and
            those of a load once that has pages. A preemption resets it.
        lora_request: a `LoRARequest` or None.
        mm_features: its media, each with an `identifier` and an `mm_position`.
        resumable: whether its input arrives as a stream.
        sampling_params: a `SamplingParams`, with the caller's `extra_args`; None for pooling.
        kv_transfer_params: from its caller, and so of any type.
        shared_prefix_boundary: where it leaves a cached prefix, for recurrent state; or 0.
        block_hashes: vLLM's own, one for each complete page.
        _block_hasher: returns the hashes that a request lacks; None without prefix caching.
    """

    request_id: str
    arrival_time: float
    priority: int
    status: Enum
    all_token_ids: TokenIds
    num_prompt_tokens: int
    num_computed_tokens: int
    num_preemptions: int
    cache_salt: str | None
    lora_request: Any
    mm_features: Sequence[Any]
    prompt_embeds: object
    resumable: bool
    sampling_params: Any
    kv_transfer_params: object
    trace_headers: Mapping[str, str] | None
    shared_prefix_boundary: int
    block_hashes: list[bytes]
    _block_hasher: Callable[[Request], list[bytes]] | None

    @property
    def num_tokens(self) -> int:
        """The length of `all_token_ids`."""

    @property
    def num_output_tokens(self) -> int:
        """Those of them that follow the prompt."""

    def update_block_hashes(self) -> None:
        """Append the result of `_block_hasher` to `block_hashes`."""

    def is_finished(self) -> bool:
        """Return whether it has ended, for any reason."""

    def get_finished_reason(self) -> Any:
        """Return a `FinishReason`, or None if it has not ended."""
