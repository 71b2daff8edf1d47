"""Blocks that are gathered during their store reach real nodes by the fewest copies."""

import threading
from dataclasses import replace

import pytest

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.transport.bulk import put
from kvorum.core.checksum import crc32c
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S, load
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow


def connected(site, transport="auto", **policy):
    return site.client(OPAQUE, policy=policy, settings={"transport": transport})


class Pages:
    """The owner of some blocks. `copies` has the positions of each staged copy, or "buffer"."""

    def __init__(self, count, block_bytes):
        self.tokens = draw_tokens(count * OPAQUE.block_tokens, count)
        self.data = [draw_bytes(block_bytes, at) for at in range(count)]
        self.checksums = [crc32c(block) for block in self.data]
        self.copies, self.threads = [], set()

    def gather(self):
        self.copies.append("buffer")
        self.threads.add(threading.current_thread())
        return [memoryview(block) for block in self.data], self.checksums

    def gather_to_stage(self, positions, stage, offset):
        self.copies.append(list(positions))
        self.threads.add(threading.current_thread())
        data = b"".join(self.data[at] for at in positions)
        stage.array.data[offset : offset + len(data)] = data
        return [self.checksums[at] for at in positions]

    def deferred(self):
        return DeferredBlocks(len(self.data), len(self.data[0]), self.gather, self.gather_to_stage)

    def check_store(self, client, blocks=None):
        result = client.store(self.tokens, blocks or self.deferred(), deadline_s=TIMEOUT_S)
        assert result.stored == len(self.data), result.errors
        assert [bytes(block) for block in load(client, self.tokens).blocks] == self.data
        assert self.threads == {threading.current_thread()}


@pytest.mark.parametrize(
    ("count", "block_bytes", "copies"),
    [(1, 100, [[0]]), (4, 5 * MIB, [[0, 1, 2], [3]]), (2, 20 * MIB, [[0], [1]])],
)
def test_blocks_go_straight_to_the_staging_area(site, count, block_bytes, copies):
    pages = Pages(count, block_bytes)
    with connected(site) as client:
        pages.check_store(client)
        assert client.stats.stored_bytes_by_transport == {"shm": count * block_bytes}
    assert pages.copies == copies


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
def test_the_node_verifies_its_copy_against_the_checksums_of_the_gather(site, transport):
    pages = Pages(3, MIB)
    pages.data[2] = pages.data[0]  # as if it had changed on its way from the pages
    with connected(site, transport) as client:
        assert not client.store(pages.tokens, pages.deferred(), deadline_s=5)
        assert client.lookup(pages.tokens, budget_s=TIMEOUT_S).tokens == 2 * OPAQUE.block_tokens


def test_the_ranks_of_an_engine_store_their_parts(site):
    ranks = [Pages(3, 1_000), Pages(3, 2_000)]
    clients = [site.client(replace(OPAQUE, tp_size=2), part=at, writer="w") for at in (0, 1)]
    for client, pages in zip(clients, ranks, strict=True):
        assert client.store(pages.tokens, pages.deferred(), deadline_s=TIMEOUT_S)
    for client, pages in zip(clients, ranks, strict=True):
        assert [bytes(block) for block in load(client, pages.tokens).blocks] == pages.data
        assert pages.copies == [[0, 1, 2]]


def test_positions_start_at_the_first_block(site):
    whole, tail = Pages(5, 1_000), Pages(3, 1_000)
    tail.data, tail.checksums = whole.data[2:], whole.checksums[2:]
    with connected(site) as client:
        assert client.store(whole.tokens[: 2 * OPAQUE.block_tokens], whole.data[:2])
        assert client.store(whole.tokens, tail.deferred(), first_block=2)
        assert [bytes(block) for block in load(client, whole.tokens).blocks] == whole.data
        with pytest.raises(InvalidArgumentError, match="3 buffers for 5 blocks"):
            client.store(whole.tokens, tail.deferred())
    assert tail.copies == [[0, 1, 2]]


@pytest.mark.parametrize(
    "options",
    [{"transport": "tcp"}, {"transport": "unix"}, {"transport": "grpc"}, {"tier": "strong"}],
    ids=lambda options: next(iter(options.values())),
)
def test_other_routes_gather_once_in_the_callers_thread(site, options):
    pages = Pages(5, 2 * MIB)  # enough to be striped
    with connected(site, **options) as client:
        pages.check_store(client)
    assert pages.copies == ["buffer"]


def test_blocks_use_the_socket_while_staging_memory_is_full(site, monkeypatch):
    def refuse(*_):
        raise OverloadedError("staging memory is full")

    monkeypatch.setattr(put.Connection, "open_stage", refuse)
    pages = Pages(3, MIB)
    with connected(site) as client:
        pages.check_store(client)
    assert pages.copies == ["buffer"]


def test_gathered_blocks_are_not_gathered_to_the_staging_area(site):
    """That may reuse the memory of the gathered blocks, which a retry would then send."""
    pages = Pages(3, 1_000)
    blocks = pages.deferred()
    assert blocks[2] == pages.data[2]
    with connected(site) as client:
        pages.check_store(client, blocks)
    assert pages.copies == ["buffer"]


def test_a_store_continues_when_its_connection_breaks(site, monkeypatch):
    commit = put._commit

    def break_second_batch(conn, *arguments):
        if len(pages.copies) == 1:
            conn.abort()
        return commit(conn, *arguments)

    monkeypatch.setattr(put, "_commit", break_second_batch)
    pages = Pages(4, 5 * MIB)
    with connected(site) as client:
        assert client.store(pages.tokens, pages.deferred(), deadline_s=TIMEOUT_S)
        assert [bytes(block) for block in load(client, pages.tokens).blocks] == pages.data
    assert pages.copies == [[0, 1, 2], [3], "buffer"]
    assert pages.threads == {threading.current_thread()}


def test_a_failed_gather_stores_nothing_and_leaves_the_client_usable(site):
    def fail(*_):
        raise RuntimeError("device lost")

    pages = Pages(2, 1_000)
    with connected(site) as client:
        with pytest.raises(RuntimeError, match="device lost"):
            client.store(pages.tokens, DeferredBlocks(2, 1_000, fail, fail))
        assert not client.lookup(pages.tokens, budget_s=TIMEOUT_S).tokens
        pages.check_store(client)
