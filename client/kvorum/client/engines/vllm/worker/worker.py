"""The transfers of one rank.

In each step, vLLM's calls lead to `start_load`, and to `start_save` for the pages of earlier steps.
After the forward pass they lead to `give_up_loads`, `drop_saves` and `take_results`.

`loads` and `saves` do the work, each in its own threads.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.client import Client, Fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.messages.transfers import Load, Results, Save
from kvorum.client.engines.vllm.waiting.idle import Waker
from kvorum.client.engines.vllm.worker.context import Part, TransferContext
from kvorum.client.engines.vllm.worker.loads import Loader, shared_window_bytes
from kvorum.client.engines.vllm.worker.saves import Saver
from kvorum.client.engines.vllm.worker.shared_windows import SharedWindows
from kvorum.client.lowlevel import access

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108  # for `SharedWindows`
_WINDOW_BYTES_MAX: Final = 64 << 20
"""Larger windows are no faster, and leave threads idle on short prompts."""
_WORKERS: Final[weakref.WeakValueDictionary[str, Worker]] = weakref.WeakValueDictionary()
"""The workers of this process, by their session's writer."""


class Worker:
    """Moves pages between vLLM and the cluster. vLLM's thread calls it; a step never blocks.

    Args:
        settings: the connector's options.
        parts: this rank's KV, by KV cache group.
        session: the scheduler's description of the blocks.
        position: which KV this worker holds.
        rank: its number in the engine.

    Attributes:
        has_rows: whether it stores rows.
    """

    def __init__(
        self,
        settings: ConnectorSettings,
        parts: Mapping[int, Sequence[Part]],
        session: Session,
        position: Position,
        rank: int = 0,
    ) -> None:
        fingerprint = self._fingerprint = session.fingerprint
        all_parts = [part for group in parts.values() for part in group]
        block_bytes = max(part.block_pages * part.pages.layout.page_bytes for part in all_parts)
        threads = min(settings.transfer_threads, settings.memory_bytes // (2 * block_bytes))
        window_bytes = min(_WINDOW_BYTES_MAX, settings.memory_bytes // (2 * threads))
        distinct, replica = divmod(position.shard, session.replicas)
        rows = session.rows
        self.has_rows = rows is not None
        # A row's parts have names of their own, and those of a block are numbered by its client.
        first_parts = rows.first_parts[position.stage, position.shard] if rows else {0: 0}
        part = 0 if rows else position.stage * fingerprint.tp_size * fingerprint.cp_size + distinct
        settings = replace(settings, host=session.home or settings.host)
        self._open_client = functools.partial(
            settings.open_client, part=part, writer=session.writer
        )
        self._pages = all_parts[0].pages
        self._position = position
        self._reported_reason = ""
        self._save_threads = ThreadPoolExecutor(threads, "kvorum-save")
        context = self._context = TransferContext(
            settings,
            {at: dict(enumerate(group, first_parts[at])) for at, group in parts.items()},
            self._pages,
            threads,
            window_bytes,
            client=self._save_threads.submit(self._open, fingerprint),
            waker=Waker(session.wake_address),
            whole_row_place=rows.whole_rows[rank] if rows and rows.whole_rows else None,
        )
        for own in all_parts:  # after an error, a transfer tries again
            self._save_threads.submit(own.pages.prepare, own.block_pages)
        self._loader = Loader(context, _shared_windows(context, session, position))
        self._saver = Saver(context, self._save_threads, is_writer=replica == position.copy == 0)
        _WORKERS[session.writer] = self

    def use(self, fingerprint: Fingerprint) -> None:
        """Follow the scheduler, which changes the fingerprint only while no transfer runs."""
        if fingerprint.weights_revision != self._fingerprint.weights_revision:
            earlier = self._context.client
            self._fingerprint = fingerprint
            self._context.client = self._save_threads.submit(self._open, fingerprint)
            self._save_threads.submit(_close, earlier)

    def start_load(self, load: Load) -> None:
        """Queue a load."""
        self._loader.start(load)

    def give_up_loads(self, request_ids: list[str]) -> None:
        """End those of the loads that have not started."""
        self._loader.give_up(request_ids)

    def start_save(self, save: Save) -> None:
        """Queue a save, unless another rank stores the same KV."""
        self._saver.start(save)

    def drop_saves(self, save_ids: list[int]) -> None:
        """Cancel those of the saves that have not started."""
        self._saver.drop(save_ids)

    def finish_saves(self) -> int:
        """Wait for the saves until their deadlines, and return the id of the last one."""
        return self._saver.finish()

    def take_results(self) -> tuple[Results, dict[str, list[int]]]:
        """Return the transfers that have just ended, and the pages that each failed load lacks."""
        loads, failed_pages = self._loader.take_results()
        results = Results(loads, self._saver.take_results(), self._context.waker.has_failed)
        if (reason := self._pages.buffer_reason) != self._reported_reason:
            results.buffer_reasons[self._position] = self._reported_reason = reason
        return results, failed_pages

    def close(self) -> None:
        """Drop queued loads, and wait for saves until their deadlines."""
        self._loader.close()
        self._saver.finish()
        self._save_threads.shutdown()
        self._context.waker.close()
        self._pages.close()
        _close(self._context.client)

    def _open(self, fingerprint: Fingerprint) -> Client:
        client = self._open_client(fingerprint)
        if self.has_rows:
            access.locate_parts(client)
        access.watch_arenas(client, self._pages.add_arena)
        return client


def start_saves(_vllm_worker: object, writer: str, saves: list[Save]) -> None:
    """Run `Worker.start_save` in one of vLLM's workers, which has had the steps of these saves."""
    for save in saves:
        _WORKERS[writer].start_save(save)


def finish_saves(_vllm_worker: object, writer: str, dropped: list[int]) -> int:
    """Run `Worker.drop_saves` and `Worker.finish_saves` in one of vLLM's workers."""
    if (worker := _WORKERS.get(writer)) is None:
        return -1
    worker.drop_saves(dropped)
    return worker.finish_saves()


def _shared_windows(
    context: TransferContext, session: Session, position: Position
) -> SharedWindows:
    """Return the ring of the ranks on this host that have the same KV."""
    replica = position.shard % session.replicas
    first = position.shard - replica
    hosts = [session.hosts[position.stage, first + at] for at in range(session.replicas)]
    ring = f"{position.stage}-{first + hosts.index(hosts[replica])}-{position.copy}"
    return SharedWindows(
        Path(_SHARED_MEMORY, f"kvorum-{session.writer}-{ring}"),
        rank=hosts[:replica].count(hosts[replica]),
        ranks=hosts.count(hosts[replica]),
        slots=2 * context.threads,  # so that the next windows arrive while these are read
        window_bytes=shared_window_bytes(context),
    )


def _close(client: Future[Client]) -> None:
    if client.exception() is None:
        client.result().close()
