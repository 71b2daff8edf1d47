"""With the real limits, a full record of deletes costs only what it must; see design/deletes.md."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import grpc
import numpy as np
import pytest

from kvorum.client import NamespacePolicy
from kvorum.client.transport.rpc import namespace_ref
from kvorum.core import limits
from kvorum.node.control.auth import credentials
from kvorum.node.data.tombstone_log import RECORDS_MAX
from kvorum.v1 import cache_pb2, cache_pb2_grpc
from kvorum.v1.context import request_context
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import (
    MIB,
    MODEL,
    holders,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.hosts.test_members_as_holders import channel_to, pinned_copies, plain_reads
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BLOCKS = 32
PROMPT_TOKENS = 32_768


@contextmanager
def stub_of(fleet, member, namespace):
    """Yield a function that calls one member as a plain gRPC client."""
    common = {
        "context": request_context(b""),
        "namespace": namespace_ref(namespace, MODEL.digest()),
    }
    with channel_to(fleet, member) as channel:
        stub = cache_pb2_grpc.CacheServiceStub(channel)

        def call(method, **fields):
            request = getattr(cache_pb2, f"{method}Request")(**common, **fields)
            metadata = credentials(TOKENS["alpha"])
            return getattr(stub, method)(request, metadata=metadata, timeout=TIMEOUT_S)

        yield call


def change_all_slots(fleet, method, namespace, count):
    """Delete or unpin blocks that do not exist, through the first member."""
    rng, size = random.Random(count), limits.BATCH_ITEMS_MAX
    with stub_of(fleet, fleet.cluster.members[0], namespace) as call:
        for first in range(0, count, size):
            numbers = range(first, first + size)
            call(
                method,
                blocks=[{"key": rng.randbytes(64), "slot": x % limits.SLOTS} for x in numbers],
            )


def blocks_on(fleet, member, client, prompt):
    """Return None while the member is starting."""
    with stub_of(fleet, member, client.namespace) as call, suppress(grpc.RpcError):
        return call("Lookup", token_ids=prompt.tokens).present_blocks
    return None


@pytest.mark.parametrize(
    ("fault", "disk_bytes"), [("restart", 0), ("pause", 0), ("restart", 256 * MIB)]
)
def test_a_member_that_missed_more_than_the_logs_hold_loses_only_the_deleted(
    tmp_path, fault, disk_bytes
):
    options = {"fingerprint": MODEL, "policy": NamespacePolicy(replicas=3)}
    kept, doomed = prompt_of(BLOCKS, 1), prompt_of(BLOCKS, 2)
    with (
        new_fleet(tmp_path, hosts=0, disk_bytes=disk_bytes) as fleet,
        fleet.client(**options) as busy,
        fleet.client(**options) as quiet,
    ):
        first, _, away = members = fleet.cluster.members
        stored = list(itertools.product((busy, quiet), (kept, doomed)))
        for client, prompt in stored:
            store(client, prompt)
        for member, (client, prompt) in itertools.product(members, stored):
            eventually(lambda: blocks_on(fleet, member, client, prompt) == BLOCKS)  # noqa: B023  # called at once
        if fault == "pause":
            fleet.cluster.pause(away.name)
        else:
            fleet.cluster.shut_down([away.name])
        change_all_slots(fleet, "Delete", busy.namespace, 4_096)  # these may still reach a socket
        for client in (busy, quiet):
            with stub_of(fleet, first, client.namespace) as call:
                found = call("Lookup", token_ids=doomed.tokens, describe=True).blocks
                call("Delete", blocks=[state.block for state in found])
        change_all_slots(fleet, "Delete", busy.namespace, 2 * RECORDS_MAX + limits.SLOTS * 2)
        (fleet.cluster.resume if fault == "pause" else fleet.cluster.restart)(away.name)

        def counts():
            return [blocks_on(fleet, member, *one) for member in members for one in stored]

        eventually(counts, holds=([BLOCKS, 0] * 6).__eq__)
        log = fleet.cluster.process(away.name).log.read_text()
        if fault == "pause" or disk_bytes:
            assert "missed changes are not on record" in log
        assert not [
            line for line in log.splitlines() if "discarded" in line and quiet.namespace in line
        ]
        if disk_bytes:
            assert fleet.member_counters("restored_blocks")[-1] == BLOCKS


@pytest.mark.parametrize("locality", ["spread", "host"])
def test_a_burst_of_deletes_through_one_member_ends_no_pin_on_the_others(tmp_path, locality):
    prompt, policy = prompt_of(256, 7), NamespacePolicy(locality="spread")
    with (
        new_fleet(tmp_path, hosts=1) as fleet,
        fleet.client(fingerprint=MODEL, policy=policy) as client,
    ):
        store(client, prompt)
        eventually(lambda: client.pin(prompt.tokens) and pinned_copies(fleet) == 2 * 256)
        fleet.admin(
            lambda x: x.update(client.namespace, NamespacePolicy(locality=locality)), "alpha"
        )
        fleet.cluster.shut_down(["host-0"])  # so that no delete waits for it
        change_all_slots(fleet, "Delete", client.namespace, 3 * RECORDS_MAX)
        statuses = fleet.admin(lambda admin: admin.status())
        assert not any(peer.overflowed_entries for one in statuses for peer in one.peers)
        assert pinned_copies(fleet) == 2 * 256
        for member in fleet.cluster.members:
            assert "discard" not in fleet.cluster.process(member.name).log.read_text()


def test_an_old_pin_outlasts_a_restart_after_more_unpins_than_a_member_remembers(tmp_path):
    prompt = prompt_of(BLOCKS, 3)
    with new_fleet(tmp_path, hosts=1, zones=1) as fleet, fleet.engines(0) as (client,):
        store(client, prompt)
        assert client.pin(prompt.tokens) == BLOCKS
        change_all_slots(fleet, "Unpin", client.namespace, 3 * limits.SLOTS)
        fleet.cluster.kill("host-0")
        pinned_bytes = prompt.kv.nbytes
        fleet.cluster.kill("kvorum-a-0")
        fleet.cluster.restart("kvorum-a-0")
        eventually(lambda: fleet.admin(lambda x: x.status())[0].pinned_bytes == pinned_bytes)


class Eraser:
    """Deletes prompts of 32k tokens that do not exist, in several threads."""

    def __init__(self, client):
        self.blocks = 0
        self._client = client
        self._ending = threading.Event()
        self._lock = threading.Lock()

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(4) as pool:
            self._threads = [pool.submit(self._run, seed) for seed in range(4)]
            try:
                yield self
            finally:
                self._ending.set()

    def wait_for(self, blocks):
        while self.blocks < blocks:
            before = self.blocks
            eventually(lambda: self.blocks > before)  # noqa: B023  # called at once
            assert [one.result() for one in self._threads if one.done()] == []

    def _run(self, seed):
        rng = np.random.default_rng(seed)
        while not self._ending.is_set():
            self._client.delete(rng.integers(0, 32_000, PROMPT_TOKENS))
            with self._lock:
                self.blocks += PROMPT_TOKENS // MODEL.block_tokens


def private_mib(fleet, name):
    """Return the memory of a node's processes, without its arena and files."""
    pid = fleet.cluster.process(name).pid
    children = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    texts = [Path(f"/proc/{one}/status").read_text() for one in (pid, *itertools.chain(*children))]
    return sum(int(text.partition("RssAnon:")[2].split()[0]) for text in texts) // 1024


def assert_hits(fleet, local, remote, prompts, pinned):
    """Plain reads get other prompts than `remote`, so that each needs its own copy."""
    for prompt in (*prompts[::2], pinned):
        assert is_restored(local, prompt)
        assert "host-1" not in wait_found(remote, prompt)
        assert is_restored(remote, prompt)
    for prompt in (*prompts[1::2], pinned):
        assert plain_reads(fleet, local.namespace, prompt) == [2] * BLOCKS
    assert all(stat.pinned for stat in remote.stat(pinned.tokens))


@pytest.mark.release
@pytest.mark.alone
@pytest.mark.fresh_processes
@pytest.mark.timeout(3_600)
def test_a_million_deleted_blocks_cost_no_other_block_and_no_more_memory(tmp_path, record_property):
    """host-2 has all prompts, and is away. host-1 and the members get theirs only in the end."""
    kept = [prompt_of(BLOCKS, 4, number) for number in range(8)]
    pinned, doomed = prompt_of(BLOCKS, 5), prompt_of(BLOCKS, 6)
    with ExitStack() as stack:
        fleet = stack.enter_context(new_fleet(tmp_path, disk_bytes=512 * MIB))
        quiet, busy = (stack.enter_context(fleet.engines(0, 1, 2)) for _ in range(2))
        for writer, _, reader in (quiet, busy):
            for prompt in (*kept, pinned, doomed):
                store(writer, prompt)
                wait_found(reader, prompt)
                assert is_restored(reader, prompt)
            assert writer.pin(pinned.tokens) == BLOCKS
        fleet.wait_for_disk(2)
        fleet.cluster.kill("host-2")
        for writer, *_ in (quiet, busy):
            assert writer.delete(doomed.tokens) == BLOCKS
        names = [*(member.name for member in fleet.cluster.members), "host-0", "host-1"]

        eraser, memory = stack.enter_context(Eraser(busy[0]).running()), []
        for blocks in range(0, 1_000_001, 20_000):
            eraser.wait_for(blocks)
            memory.append([private_mib(fleet, name) for name in names])
        record_property("memory_mib", dict(zip(names, zip(*memory, strict=True), strict=True)))
        for local, remote, _ in (quiet, busy):
            assert_hits(fleet, local, remote, kept, pinned)
        assert not fleet.counter(1, "host_failed_copies")

        fleet.cluster.restart("host-2")
        eventually(
            lambda: all(holders(x[2], pinned) and home_of(x[2]) == "host-2" for x in (quiet, busy))
        )
        for prompt in kept:
            eventually(lambda: holders(quiet[2], prompt) == ["host-2"] * BLOCKS)  # noqa: B023  # called at once
            assert "host-2" not in wait_found(busy[2], prompt), "its log has overflowed"
        for client in (*quiet, *busy):
            assert not holders(client, doomed)
            assert not any(plain_reads(fleet, client.namespace, doomed))
        # A member's memory rises and falls with its Raft log, which each snapshot shortens.
        for samples in zip(*memory, strict=True):
            earlier, later = max(samples[:30]), max(samples[30:])
            assert later - earlier < (earlier - samples[0]) / 8, samples
