"""The prompts of one cell, and the order in which their operations are timed."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.tools.bench.clients.kvorum import FINGERPRINT as _SMALL_BLOCKS

BLOCK_TOKENS: Final = 128
FINGERPRINT: Final = replace(_SMALL_BLOCKS, block_tokens=BLOCK_TOKENS)
CALL_S: Final = 60.0
OPERATIONS: Final = ("store", "lookup", "fetch", "pin", "delete", "erase", "put named", "get named")

_PROMPTS_MAX: Final = 400
_BYTES_MAX: Final = 96 << 20
_BLOCKS_MAX: Final = 12_000


class Size(NamedTuple):
    """A prompt of `blocks` blocks. On the Redis port it is a pipeline, and as a value one piece."""

    blocks: int
    block_bytes: int

    @property
    def total_bytes(self) -> int:
        """The payload of one call."""
        return self.blocks * self.block_bytes


class Prompt(NamedTuple):
    """What one call names. All prompts of a size have the same payload."""

    name: str
    tokens: NDArray[np.uint32]
    payload: memoryview
    blocks: Sequence[memoryview]


Call = Callable[[], object]
Times = dict[str, float]
"""The seconds per call, by operation."""


class Interface:
    """One way to call a system.

    A subclass has a method for each operation that it offers, with an underscore for a space. That
    takes a prompt, does what is not to be timed, and returns the call. A call checks its result.
    """

    calls_max = _PROMPTS_MAX

    def settle(self) -> None:
        """Wait for the work that the calls so far have left in the background."""

    def unpin(self, prompt: Prompt) -> None:
        """Undo `pin`."""

    def remove_named(self, prompt: Prompt) -> None:
        """Free the prompt's named value."""


def new_prompts(size: Size, count_max: int) -> list[Prompt]:
    """Return as many different prompts as the nodes hold without evicting."""
    payload = memoryview(np.random.default_rng(0).bytes(size.total_bytes))
    starts = range(0, size.total_bytes, size.block_bytes)
    blocks = [payload[start : start + size.block_bytes] for start in starts]
    count = min(count_max, _BYTES_MAX // size.total_bytes, _BLOCKS_MAX // size.blocks)
    random = np.random.default_rng()
    tokens = random.integers(128_000, size=(max(count, 1), size.blocks * BLOCK_TOKENS))
    return [Prompt(os.urandom(8).hex(), row.astype(np.uint32), payload, blocks) for row in tokens]


def measure(
    interface: Interface, size: Size, seconds: float, skipped: Collection[str] = ()
) -> Times:
    """Return the seconds per call of each operation that the interface offers."""
    prompts = new_prompts(size, interface.calls_max)
    results: Times = {}

    def run(operation: str, prompts: list[Prompt], limit_s: float = seconds) -> list[Prompt]:
        """Time one call per prompt for up to `limit_s`, and return the prompts that had one."""
        prepare = getattr(interface, operation.replace(" ", "_"), None)
        if prepare is None or operation in skipped:
            return []
        samples: list[float] = []
        ends_s = time.monotonic() + limit_s
        for prompt in prompts:
            samples.append(_time(prepare(prompt)))
            if time.monotonic() > ends_s and len(samples) > 1:
                break
        settling_s = _time(interface.settle)
        if operation == "delete":  # the other members' share is most of its cost
            results[operation] = (sum(samples) + settling_s) / len(samples)
        else:
            results[operation] = statistics.median(samples)
        return prompts[: len(samples)]

    stored = run("store", prompts) or prompts
    repeats = stored * (interface.calls_max // len(stored))
    run("lookup", repeats)
    run("fetch", repeats)
    # A pin puts a block on disk, which would make its delete another operation.
    to_pin = stored[: max(len(stored) // 4, 1)]
    run("delete", stored[len(to_pin) :], CALL_S)
    for prompt in run("pin", to_pin, seconds / 2):
        interface.unpin(prompt)
    if delete := getattr(interface, "delete", None):
        for prompt in to_pin:
            delete(prompt)()
    run("erase", new_prompts(size, 1))
    named = run("put named", prompts)
    run("get named", named)
    for prompt in named:
        interface.remove_named(prompt)
    return results


def _time(call: Call) -> float:
    started_s = time.perf_counter()
    call()
    return time.perf_counter() - started_s


def require(is_right: object, operation: str) -> None:
    """End the run if a call has not done all that it was to do."""
    if not is_right:
        raise RuntimeError(f"{operation} gave a wrong or incomplete result")
