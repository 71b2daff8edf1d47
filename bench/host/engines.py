"""The vLLM connector's workers, with the calls that an engine would make. Imports vLLM.

All ranks run in this process. A GPU copies its pages by DMA, so those copies are left out.
"""

from __future__ import annotations

import functools
import itertools
import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, TypeAlias
from unittest import mock

import numpy as np
import numpy.typing as npt
import torch

from bench.host.shapes import Shape
from kvorum.client import ClientSettings, Fingerprint, Hit, KeyExtras
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.messages import transfers as messages
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.transfer import crc_tables
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.pages import Gathered, PageTable
from kvorum.client.engines.vllm.worker import worker
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.in_place import Checksums
from kvorum.core import limits

Prompt: TypeAlias = npt.NDArray[np.uint32]

_PAGE_TOKENS: Final = 16
_BLOCK_TOKENS: Final = limits.BLOCK_TOKENS_DEFAULT
_BLOCK_PAGES: Final = _BLOCK_TOKENS // _PAGE_TOKENS
_STEP_TOKENS: Final = 8_192
"""One step of a chunked prefill."""
_QUEUED_STEPS_MAX: Final = 4
"""A worker drops a save that has waited for too long."""
_TIMEOUT_S: Final = 120.0
_LOOKUP_S: Final = 5.0
_STALL_S: Final = 10.0
_POLL_S: Final = 0.01


class _Settings(ConnectorSettings):
    """The defaults, for a machine whose few cores do the work of many."""

    def _client_settings(self) -> ClientSettings:
        return replace(super()._client_settings(), stall_s=_STALL_S, poll_s=0.0)


def patch_device_copies() -> None:
    """Leave out the copies between the pages and host memory, from now on. All KV is then zeros."""
    checksum_of_zeros = functools.cache(crc_tables.checksum_of_zeros)

    def checksums(pages: CpuPages, table: PageTable) -> Checksums:
        checksum = checksum_of_zeros(table.shape[1] * pages.layout.page_bytes)
        return np.full(len(table), checksum, np.uint32)

    def load(
        pages: CpuPages, _memory: object, _offsets: object, table: PageTable, _: object
    ) -> Checksums:
        return checksums(pages, table)

    def gather(pages: CpuPages, table: PageTable, *_: object) -> Gathered:
        return Gathered(checksums(pages, table), None)

    mock.patch.multiple(CpuPages, load=load, gather=gather, loads_whole_hits=True).start()


class Engine:
    """A client for the scheduler's lookups, and a `Worker` for each rank. Not thread-safe."""

    def __init__(
        self, name: str, shape: Shape, options: dict[str, str], *, has_payload: bool
    ) -> None:
        settings = _Settings.parse(options)
        parts = shape.ranks // shape.replicas
        fingerprint = Fingerprint(
            **dict.fromkeys(("model", "weights_revision", "tokenizer", "adapter", "rope"), name),
            tp_size=parts,
            pp_size=1,
            cp_size=1,
            kv_dtype="uint8",
            layout="opaque",
            layers=32,
            kv_heads=8,
            head_size=128,
            block_tokens=_BLOCK_TOKENS,
            codec_class="lossless",
        )
        # Further ranks with the same KV never call the node, and only work on payload.
        ranks = shape.ranks if has_payload else parts
        hosts = {(0, rank): "here" if rank < ranks else "absent" for rank in range(shape.ranks)}
        session = Session(fingerprint, secrets.token_hex(8), shape.replicas, hosts)
        self._client = settings.open_client(fingerprint)
        access.locate_parts(self._client)
        self._save_ids = itertools.count()
        self._workers = []
        for rank in range(ranks):
            page = torch.zeros((1, _PAGE_TOKENS * shape.rank_token_bytes), dtype=torch.uint8)
            own = {0: [Part(CpuPages(PageLayout([page], 1)), _BLOCK_PAGES, formats={})]}
            self._workers.append(worker.Worker(settings, own, session, Position(0, rank)))

    def store(self, prompt: Prompt) -> int:
        """Look a new prompt up and save it step by step; return the tokens that were stored."""
        self._look_up(prompt)
        previous_id = -1
        for number, step in enumerate(_steps(len(prompt), _STEP_TOKENS)):
            if number % _QUEUED_STEPS_MAX == 0:
                self._finish_saves()
            first_block = step.start // _BLOCK_TOKENS
            blocks = messages.PromptBlocks(prompt[: step.stop], KeyExtras(), first_block)
            segment = messages.Segment(0, _BLOCK_PAGES, [0] * (len(step) // _PAGE_TOKENS), blocks)
            save = messages.Save(next(self._save_ids), [segment], _TIMEOUT_S, previous_id)
            previous_id = save.save_id
            for rank in self._workers:
                rank.start_save(save)
        self._finish_saves()
        results = [save for rank in self._workers for save in rank.take_results()[0].saves]
        return len(prompt) if all(result.is_stored for result in results) else 0

    def load(self, prompt: Prompt) -> int:
        """Look a prompt up and load it; return the tokens that all ranks received."""
        hit = self._look_up(prompt)
        if not hit.tokens:
            return 0
        segment = messages.Segment(0, _BLOCK_PAGES, [0] * (hit.tokens // _PAGE_TOKENS), hit)
        load = messages.Load("request", [segment], _TIMEOUT_S)
        for rank in self._workers:
            rank.start_load(load)
        return _PAGE_TOKENS * min(map(_loaded_pages, self._workers))

    def close(self) -> None:
        """Close its workers and clients."""
        for rank in self._workers:
            rank.close()
        self._client.close()

    def _finish_saves(self) -> None:
        for rank in self._workers:
            rank.finish_saves()

    def _look_up(self, prompt: Prompt) -> Hit:
        """Return a hit as it arrives in another process."""
        hit = self._client.lookup(prompt, extras=KeyExtras(), budget_s=_LOOKUP_S)
        return replace(hit, billed=None)


def _steps(count: int, size: int) -> Sequence[range]:
    return [range(begin, min(begin + size, count)) for begin in range(0, count, size)]


def _loaded_pages(rank: worker.Worker) -> int:
    """Wait for the only load of a worker, which ends by its timeout."""
    while not (loads := rank.take_results()[0].loads):
        time.sleep(_POLL_S)
    return loads[0].pages
