"""A worker with `GpuPages` beside a real host node: registration, its failures, and its end."""

import contextlib
import itertools
import logging
import secrets
import tempfile
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.messages.transfers import Load, PromptBlocks, Save, Segment
from kvorum.client.engines.vllm.transfer import arenas, gpu, pinning
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.client.engines.vllm.worker.worker import Worker
from kvorum.client.lowlevel import access
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.wire.connections.shared_memory import StagingArea
from tests.gpu.deferred_cuda import NOT_SUPPORTED, mapping_at
from tests.gpu.devices import (  # noqa: F401  # fixtures
    DEVICE,
    PAGES,
    cuda,
    gpu_only,
    open_pages,
    random_layer,
    simulated_only,
    stored_blocks,
)
from tests.integration.support.settling import eventually
from tests.integration.support.stray_writes import flip
from tests.integration.vllm.fake_engine import BLOCK, session_of

# ruff: noqa: F811  # fixtures

BLOCKS, ARENA_BYTES = 3, 64 << 20
SAVED, LOADED = np.arange(BLOCKS), np.arange(BLOCKS) + 8
"""Each block is one page."""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(zones=1, hosts=1, memory_bytes=ARENA_BYTES)) as running:
        yield running


class Rank:
    """A worker, and a client for its scheduler's lookups."""

    def __init__(self, cluster, open_pages, **options):
        self.layers = [random_layer((2, 16, 64), (0, 2, 1, 3))]
        self.pages = open_pages(self.layers, **options)
        session = session_of(secrets.token_hex(8), "writer")
        settings = ConnectorSettings.parse({"endpoints": cluster.endpoints, "host": "host-0"})
        self.client = settings.open_client(session.fingerprint)
        access.locate_parts(self.client)
        self.worker = Worker(settings, {0: [Part(self.pages, 1, {})]}, session, Position(0, 0))
        self.prompt = np.arange(BLOCKS * BLOCK, dtype=np.uint32)
        self._ids = itertools.count()

    def close(self):
        self.worker.close()
        self.client.close()

    def wait_registered(self):
        eventually(lambda: self.pages.loads_whole_hits or self.pages.buffer_reason)

    def save(self):
        segment = Segment(0, 1, SAVED.tolist(), PromptBlocks(self.prompt, KeyExtras(), 0))
        self.worker.start_save(Save(next(self._ids), [segment], 30.0))
        self.worker.finish_saves()
        return self.worker.take_results()[0].saves[0].is_stored

    def load(self):
        """Return how many blocks have arrived, after checking them."""
        hit = self.client.lookup(self.prompt, budget_s=30)
        assert len(hit.blocks) == BLOCKS
        for layer in self.layers:
            layer[LOADED] = 0
        self.worker.start_load(Load("request", [Segment(0, 1, LOADED.tolist(), hit)], 10.0))
        (result,) = eventually(lambda: self.worker.take_results()[0].loads)
        found, expected = (stored_blocks(self.layers, at[:, None]) for at in (LOADED, SAVED))
        np.testing.assert_array_equal(found[: result.pages], expected[: result.pages])
        return result.pages


@pytest.fixture
def start(cluster, open_pages):
    """Return a function that starts a rank, and has it register the arena and save a prompt."""
    with contextlib.ExitStack() as ranks:

        def start(**options):
            rank = ranks.enter_context(contextlib.closing(Rank(cluster, open_pages, **options)))
            rank.wait_registered()
            assert rank.save()
            return rank

        yield start


@pytest.fixture
def fetches(monkeypatch):
    """Has an entry for each fetch into a buffer."""
    calls, run_fetch = [], Client.run_fetch
    monkeypatch.setattr(Client, "run_fetch", lambda *x: calls.append(1) or run_fetch(*x))
    return calls


def arena_of(rank):
    return rank.worker._context.client.result().core.operations.bulk.memory_of("host-0")


def test_a_hit_is_read_in_place_from_a_mapping_that_stays_read_only(start, fetches, caplog):
    caplog.set_level(logging.INFO, "vllm.kvorum")
    rank = start()
    assert (rank.load(), rank.pages.buffer_reason, fetches) == (BLOCKS, "", [])
    assert "w" not in mapping_at(arena_of(rank).arena.ctypes.data)[1]
    assert "Kvorum loads hits in place: node=host-0" in caplog.text


def test_a_block_may_span_two_registrations(start, fetches, monkeypatch):
    for module in (arenas, gpu):
        monkeypatch.setattr(module, "CHUNK_BYTES", 1 << 20)
    rank = start()
    shared, table = arena_of(rank), np.int32([[1]])
    offsets = np.array([(1 << 20) - 1024])
    read = rank.pages.arena_reader(table, rank.pages.record_event())
    assert read(shared, offsets, np.uint32([0])) is not None
    np.testing.assert_array_equal(
        stored_blocks(rank.layers, table)[0], shared.arena[offsets[0] :][:2048]
    )
    assert (rank.pages.buffer_reason, fetches) == ("", [])


@simulated_only
def test_a_driver_that_refuses_read_only_memory_gets_write_access(start, cuda, fetches):
    cuda.runtime.takes_read_only = False
    rank = start()
    assert (rank.load(), rank.pages.buffer_reason, fetches) == (BLOCKS, "", [])
    assert "w" not in mapping_at(arena_of(rank).arena.ctypes.data)[1]
    assert not any(thread.is_alive() for thread in cuda.runtime.failed_threads)
    assert "kvorum-pin_0" in cuda.relaxed_threads


@simulated_only
def test_such_a_driver_uses_the_buffer_with_a_sealed_arena(open_pages, cluster, cuda):
    cuda.runtime.takes_read_only = False
    pages, fingerprint = open_pages([random_layer((64,))]), session_of("sealed", "").fingerprint
    with Client(cluster.endpoints, namespace="sealed", fingerprint=fingerprint) as client:
        client.connect()  # to a member, whose arena is sealed
        access.watch_arenas(client, pages.add_arena)
        reason = eventually(lambda: pages.buffer_reason)
    assert (
        f"read-only memory (CUDA error {NOT_SUPPORTED}), and the node's arena is sealed" in reason
    )


@simulated_only
def test_hits_use_the_buffer_if_nothing_can_be_registered(
    cluster, open_pages, cuda, fetches, caplog
):
    cuda.runtime.error = 2
    with contextlib.closing(Rank(cluster, open_pages)) as rank:
        rank.wait_registered()
        (reason,) = rank.worker.take_results()[0].buffer_reasons.values()
        assert rank.save()
        assert (rank.load(), fetches) == (BLOCKS, [1])
    assert "CUDA error 2" in reason
    assert f"Kvorum loads hits through a buffer: {reason}" in caplog.text


@simulated_only
@pytest.mark.parametrize("bytes_per_page", [8, 0])
def test_a_large_arena_is_registered_as_far_as_its_page_tables_fit(
    start, cuda, monkeypatch, bytes_per_page
):
    for module in (arenas, gpu):
        monkeypatch.setattr(module, "CHUNK_BYTES", 8 << 20)
    cuda.runtime.bytes_per_page = bytes_per_page
    rank = start(spare_bytes=ARENA_BYTES // 512 // 4)
    assert rank.pages.loads_whole_hits is not bool(bytes_per_page)
    assert rank.load() == BLOCKS


def test_hits_use_the_buffer_if_no_gpu_memory_is_spare(start, fetches):
    rank = start(spare_bytes=0)
    assert "--gpu-memory-utilization" in rank.pages.buffer_reason
    assert (rank.load(), fetches) == (BLOCKS, [1])


def test_a_flipped_bit_is_a_miss_and_no_fault_of_the_gpu(start):
    rank = start()
    with rank.client.view(rank.client.lookup(rank.prompt)) as view:
        flip(view.blocks[1], 1000)
    assert (rank.load(), rank.pages.buffer_reason) == (1, "")


def test_a_gpu_that_reads_other_bytes_than_the_cpu_switches_to_the_buffer(start, monkeypatch):
    rank = start()
    load, arena = rank.pages.load, arena_of(rank).arena

    def misread(memory, offsets, *arguments):
        return load(memory, offsets + 64 * (memory is arena), *arguments)

    monkeypatch.setattr(rank.pages, "load", misread)
    assert rank.load() == BLOCKS
    assert "has read other bytes" in rank.pages.buffer_reason


def test_the_arena_of_a_node_that_dies_in_a_load_is_released_and_its_successor_registered(
    start, cluster, cuda, fetches, monkeypatch
):
    rank = start()
    shared, load = arena_of(rank), rank.pages.load

    def load_and_kill(*arguments):
        checksums = load(*arguments)
        cluster.kill("host-0")
        eventually(lambda: arena_of(rank) is None)
        assert "kvorum-arena" in mapping_at(shared.arena.ctypes.data)[5]  # this load keeps it
        return checksums

    with monkeypatch.context() as patch:
        patch.setattr(rank.pages, "load", load_and_kill)
        assert rank.load() == 0
    eventually(lambda: not mapping_at(shared.arena.ctypes.data)[5:], "the arena is released")
    if cuda:
        assert sum("kvorum-arena" in name for name in cuda.runtime.mappings) >= 1
        assert all(cuda.runtime.mappings)  # none was replaced by zeros while it was registered
    cluster.restart("host-0")
    eventually(lambda: arena_of(rank) and rank.pages.loads_whole_hits)
    for client in (rank.client, rank.worker._context.client.result()):
        eventually(lambda client=client: access.metadata(client).home)
    eventually(lambda: rank.save() and rank.client.lookup(rank.prompt).tokens == len(rank.prompt))
    fetches.clear()
    assert (rank.load(), fetches) == (BLOCKS, [])


@gpu_only
def test_the_arena_is_released_while_the_gpu_is_busy(start):
    rank, matrix = start(), torch.ones((4096, 4096), device=DEVICE)
    release = threading.Thread(target=rank.pages.close)
    release.start()

    def compute():
        (matrix @ matrix).sum().item()
        return not release.is_alive()

    eventually(compute, "the arena is unregistered", poll_s=0)
    assert not rank.pages.may_read(arena_of(rank))


@gpu_only
def test_registration_and_transfers_leave_the_capture_of_a_graph_intact(cluster, open_pages):
    graph, counter = torch.cuda.CUDAGraph(), torch.zeros(1, device=DEVICE)
    with contextlib.closing(Rank(cluster, open_pages)) as rank:
        rank.wait_registered()
        pages, after = open_pages(rank.layers), rank.pages.record_event()
        memory = rank.pages.allocate(2048)
        rank.pages.gather(np.int32([[1]]), memory, after)  # as the self-test does
        saver = threading.Thread(target=rank.pages.gather, args=(np.int32([[1]]), memory, after))
        rank.pages._arenas.close()
        with torch.cuda.graph(graph):
            counter += 1
            pages.add_arena("host-0", arena_of(rank))
            saver.start()
            saver.join()
            eventually(lambda: pages.loads_whole_hits or pages.buffer_reason)
        graph.replay()
        assert (counter.item(), pages.buffer_reason) == (1, "")


def new_area(size):
    with tempfile.TemporaryFile() as file:
        file.truncate(size)
        return StagingArea(file.fileno(), size)


@simulated_only
def test_an_area_is_pinned_once_and_stays_mapped_until_it_is_unpinned(cuda):
    areas, first, second = pinning.PinnedAreas(torch.device(DEVICE)), new_area(4096), new_area(8192)
    assert areas.pin(first)
    assert areas.pin(first)
    first.close()
    eventually(lambda: not cuda.runtime.pinned, "the closed area is unpinned without another save")
    assert Path(cuda.runtime.mappings[0]).is_absolute()
    assert areas.pin(second)
    assert cuda.runtime.pinned == {second.array.ctypes.data: 8192}
    areas.close()
    assert not cuda.runtime.pinned


@simulated_only
def test_a_failed_pin_is_not_repeated_and_leaves_no_error_behind(cuda):
    areas, area, cuda.runtime.error = pinning.PinnedAreas(torch.device(DEVICE)), new_area(4096), 2
    assert not areas.pin(area)
    assert not areas.pin(area)
    areas.close()
    assert [thread.is_alive() for thread in cuda.runtime.failed_threads] == [False]
