"""A hung node blocks no caller, and undoes nothing when it resumes.

Method: real nodes, of which the nearest is stopped. Stall limits and deadlines are longer than the
test's time limit, so a call that waits for one fails the test however fast the machine is.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import AsyncClient, Client, ClientSettings, NamedValues, NamespacePolicy, Tls
from kvorum.tools.local.ports import free_ports
from tests.integration.cli.test_init import NodeProcess
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS

pytestmark = pytest.mark.slow

HUNG = "kvorum-a-0"
LONG_S = 3_000.0
SETTINGS = ClientSettings(
    lookup_budget_s=TIMEOUT_S,
    fetch_deadline_s=LONG_S,
    store_deadline_s=LONG_S,
    call_deadline_s=LONG_S,
    stall_s=LONG_S,
    probe_timeout_s=LONG_S,
)
EVENTUAL = NamespacePolicy(replicas=3)
TRANSPORTS = ("shm", "tcp", "grpc")


@pytest.fixture(scope="module")
def nodes() -> Iterator[LocalCluster]:
    with LocalCluster(LocalSettings(zones=3, memory_bytes=64 * MIB)) as running:
        yield running


@pytest.fixture
def space(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Arguments of a client in the hung node's zone, with a namespace of its own."""
    name = "".join(filter(str.isalnum, request.node.name))[-48:].lower()
    return {"namespace": name, "fingerprint": TENSORS, "zone": "a", "policy": EVENTUAL}


@contextmanager
def connected(nodes: LocalCluster, space: dict[str, Any], **settings: Any) -> Iterator[Client]:
    with Client(nodes.endpoints, settings=replace(SETTINGS, **settings), **space) as client:
        client.connect(TIMEOUT_S)
        yield client


@contextmanager
def hung(nodes: LocalCluster) -> Iterator[None]:
    nodes.pause(HUNG)
    try:
        yield
    finally:
        nodes.resume(HUNG)


def wait_for_zones(client: Client, prompt: Prompt, zones: int) -> None:
    eventually(
        lambda: {len(stat.zones) for stat in client.stat(prompt.tokens)} == {zones},
        f"every block is in {zones} zones",
    )


def replicated(client: Client, seed: int) -> Prompt:
    prompt = Prompt.draw(3, seed)
    store(client, prompt)
    wait_for_zones(client, prompt, 3)
    return prompt


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_store_fails_over_and_undoes_no_later_delete(
    nodes: LocalCluster, space: dict[str, Any], transport: str
) -> None:
    with connected(nodes, space, transport=transport) as client:
        replicated(client, 1)
        prompt = Prompt.draw(3, 2)
        with hung(nodes):
            result = client.store(prompt.tokens, prompt.kv)
            assert (result.stored, "a" in result.zones) == (3, False)
            wait_for_zones(client, prompt, 2)  # or a replicated delete could overtake the count
            assert client.delete(prompt.tokens) == 3
        replicated(client, 3)  # behind everything that waited for the node
        wait_for_zones(client, prompt, 0)


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_concurrent_async_stores_fail_over(
    nodes: LocalCluster, space: dict[str, Any], transport: str
) -> None:
    """Most of them need a new connection, which the hung node never accepts."""
    prompts = [Prompt.draw(3, 4, number) for number in range(4)]
    settings = replace(SETTINGS, transport=transport)
    async with AsyncClient(nodes.endpoints, settings=settings, **space) as client:
        await client.connect(TIMEOUT_S)
        with hung(nodes):
            results = await asyncio.gather(*(client.store(p.tokens, p.kv) for p in prompts))
            assert [result.stored for result in results] == [3] * len(prompts)
        for prompt in prompts:
            assert same_kv(await client.fetch(await client.lookup(prompt.tokens)), prompt)


@pytest.mark.smoke
@pytest.mark.parametrize("call", ["view", "touch", "stat", "status"])
def test_first_read_after_a_node_hangs_returns(
    nodes: LocalCluster, space: dict[str, Any], call: str
) -> None:
    with connected(nodes, space, hedge_lookup_s=0.25) as client:
        prompt = replicated(client, 5)
        hit = client.lookup(prompt.tokens)
        with hung(nodes):
            if call == "view":
                with client.view(hit, layers=(0, 1)) as view:  # needs a request
                    assert view.tokens == len(prompt.tokens)
            elif call == "touch":
                assert client.touch(hit) == 3
            elif call == "stat":
                assert {frozenset(s.zones) for s in client.stat(prompt.tokens)} == {frozenset("bc")}
            else:
                assert HUNG in [node.info.name for node in client.status() if node.error]


def test_pins_return_and_reach_the_node_when_it_resumes(
    nodes: LocalCluster, space: dict[str, Any]
) -> None:
    def pinned_bytes() -> int:
        return next(node.pinned_bytes for node in client.status() if node.info.name == HUNG)

    with connected(nodes, space) as client:
        prompt = replicated(client, 6)
        with hung(nodes):
            assert client.pin(prompt.tokens) == 3
        eventually(pinned_bytes, "the pin arrives")
        with hung(nodes):
            assert client.unpin(prompt.tokens) == 3
        eventually(lambda: pinned_bytes() == 0, "the unpin arrives")


@pytest.mark.parametrize("call", ["pin", "unpin"])
def test_pins_wait_for_the_only_node_that_has_the_blocks(nodes, space, call):
    space["policy"] = NamespacePolicy(locality="writer", replicas=1)
    with connected(nodes, space) as client, ThreadPoolExecutor(1) as pool:
        prompt = Prompt.draw(3, 11)
        store(client, prompt)
        with hung(nodes):
            blocks = pool.submit(getattr(client, call), prompt.tokens)
            assert all(stat.reason for stat in client.stat(prompt.tokens))
            wait([blocks], timeout=0.5)
        assert blocks.result() == 3
        client.unpin(prompt.tokens)


def test_a_delete_reaches_the_node_and_spares_a_later_store(
    nodes: LocalCluster, space: dict[str, Any]
) -> None:
    with connected(nodes, space) as client:
        deleted, stored_again = replicated(client, 7), replicated(client, 8)
        with hung(nodes):
            assert client.delete(stored_again.tokens) == 3
            assert client.delete(deleted.tokens) == 3
            store(client, stored_again)
        replicated(client, 9)
        wait_for_zones(client, deleted, 0)
        wait_for_zones(client, stored_again, 3)
        assert same_kv(load(client, stored_again.tokens), stored_again)


@pytest.mark.parametrize("transport", ["shm", "grpc"])
def test_a_strong_store_continues_at_another_node(
    nodes: LocalCluster, space: dict[str, Any], transport: str
) -> None:
    space["policy"] = NamespacePolicy(tier="strong")
    with connected(nodes, space, transport=transport, probe_timeout_s=1.0) as client:
        old, new = Prompt.draw(1, 10), Prompt.draw(1, 11)
        eventually(lambda: not client.store(old.tokens, old.kv).refused, "the tier is up")
        with hung(nodes):
            (block,) = client.store(new.tokens, new.kv).blocks
            assert block.error is None
            assert "a" not in block.zones


def test_strong_reads_fail_over(nodes: LocalCluster, space: dict[str, Any]) -> None:
    space["policy"] = NamespacePolicy(tier="strong")
    with connected(nodes, space) as first, connected(nodes, space) as second:
        prompt = Prompt.draw(1, 12)
        eventually(lambda: not first.store(prompt.tokens, prompt.kv).refused, "the tier is up")
        with hung(nodes):
            eventually(lambda: first.stat(prompt.tokens)[0].reason is None, "there is a leader")
            assert NamedValues(second).get("absent") is None


def test_stores_over_tls_fail_over(
    space: dict[str, Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The store is larger than the socket buffers, so it hangs while sending."""
    monkeypatch.chdir(tmp_path)
    ports = zip("ab", free_ports(2), strict=True)
    members = [f"--member=n{zone},{zone},0,127.0.0.1:{port}" for zone, port in ports]
    assert run(["init", "c", *members, "--tenant=alpha", "--json"]) == 0
    setup = json.loads(capsys.readouterr().out)
    tenant = setup["tenants"][0]
    space |= {
        "fingerprint": OPAQUE,
        "policy": NamespacePolicy(replicas=2),
        "token": Path(tenant["token_file"]).read_text(),
        "tls": Tls.from_files(ca=tenant["tls_ca"], cert=tenant["tls_cert"], key=tenant["tls_key"]),
    }
    first, second = ([blocks] * blocks * OPAQUE.block_tokens for blocks in (1, 2))
    payload = os.urandom(3 * MIB)
    with ExitStack() as stack:
        started = [NodeProcess(member, stack) for member in setup["members"]]
        for node in started:
            node.wait_for("ready n")
        settings = replace(SETTINGS, transport="tcp")
        client = stack.enter_context(Client(setup["endpoints"], settings=settings, **space))
        client.connect(TIMEOUT_S)
        assert client.store(first, [b"kv"]).stored == 1
        control = started[0].process.pid
        children = Path(f"/proc/{control}/task/{control}/children").read_text().split()
        for pid in (control, *map(int, children)):
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        assert client.store(second, [payload] * 2).zones == ("b",)
        assert list(map(bytes, client.fetch(client.lookup(second)).blocks)) == [payload] * 2
