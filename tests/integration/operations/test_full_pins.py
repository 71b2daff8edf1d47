"""When the disks have no more room, a pin holds wholly or not at all, and contexts make way."""

import math
import secrets

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.client.prompts import ContextSettings, PinnedPrefixes, PromptStore, SharedContexts
from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from tests.integration.localities.blocks import BLOCK, compute, pinned, text
from tests.integration.localities.test_pins import observe_all, requests
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

BLOCK_BYTES = 4 << 10
ROOM_BLOCKS = 1_200
"""Of each node. It is more than one request carries."""


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    shards = getattr(request, "param", 2)
    directory = tmp_path_factory.mktemp("full_pins")

    def with_drive(name, command):
        """Pins may take half of it, and each block's header doubles its size."""
        drive = [f"--cold-dir={directory / name}", f"--cold-max={4 * ROOM_BLOCKS * BLOCK_BYTES}"]
        return [*command, *drive, "--pinned-max=1MiB"] if "node" in command else command

    settings = LocalSettings(
        zones=1, shards=shards, hosts=1, memory_bytes=128 << 20, wrap=with_drive
    )
    with LocalCluster(settings) as running:
        yield running


@pytest.fixture(params=["host", "spread"])
def client(request, cluster):
    with Client(
        cluster.endpoints,
        namespace=secrets.token_hex(4),
        fingerprint=TENSORS,
        policy=NamespacePolicy(locality=request.param, replicas=1),
        settings=ClientSettings(host="host-0", call_deadline_s=TIMEOUT_S),
    ) as opened:
        opened.connect(TIMEOUT_S)
        yield opened


@pytest.fixture
def pins(cluster, client):
    with PromptStore(cluster.endpoints, name=f"t{client.namespace}", timeout_s=TIMEOUT_S) as store:
        prefixes = PinnedPrefixes(store, client)
        yield prefixes
        for entry in prefixes.entries():
            prefixes.release(entry.name, lambda _: True, entry.store)


def share(client, part):
    """Return this part of the blocks that a client can pin."""
    return round(part * len(client.core.operations.meta.map.shards) * ROOM_BLOCKS)


def add_context(pins, tokens):
    with SharedContexts(pins, ContextSettings(quota_tokens=1 << 20)) as contexts:
        observe_all(contexts, requests(tokens, 10))


def test_a_refused_pin_leaves_every_block_as_it_was(pins, client):
    long = compute(client, text(1, share(client, 1.4)))
    assert pins.pin("head", long[: 20 * BLOCK], ttl_s=3_600)
    assert client.pin(long[: 10 * BLOCK]) == 10
    with pytest.raises(OverloadedError, match="cannot pin"):
        client.pin(long)
    stats = client.stat(long)
    assert [stat.index for stat in stats if stat.pinned] == list(range(20))
    assert [math.isinf(stat.pin_s) for stat in stats[:20]] == [True] * 10 + [False] * 10


def test_a_refused_named_pin_keeps_the_former_prefix(pins, client):
    long = compute(client, text(1, share(client, 1.4)))
    assert pins.pin("a", long[: 20 * BLOCK])
    assert pins.pin("a", long) == pins.pin("b", long) == 0
    assert pins.names() == {"a": 20 * BLOCK}
    eventually(lambda: pinned(client, long), holds=lambda count: count == 20)


def test_a_refused_context_is_not_registered(pins, client):
    long = compute(client, text(1, share(client, 1.4)))
    add_context(pins, long)
    assert (pins.names(), pinned(client, long)) == ({}, 0)


@pytest.mark.parametrize("cluster", [1], indirect=True)  # so that no shard fills before another
@pytest.mark.parametrize("client", ["spread"], indirect=True)
def test_contexts_make_way_for_a_pin_but_not_for_one_that_cannot_fit(pins, client):
    large, small = compute(client, text(1, share(client, 0.6))), compute(client, text(2, 20))
    for tokens in (large, small):
        add_context(pins, tokens)
    contexts = pins.names()
    assert len(contexts) == 2
    long = compute(client, text(3, share(client, 1.4)))
    assert pins.pin("a", long) == 0
    assert (pins.names(), pinned(client, large)) == (contexts, share(client, 0.6))
    handbook = long[: share(client, 0.7) * BLOCK]
    assert pins.pin("a", handbook) == len(handbook)
    assert sorted(pins.names().values()) == [len(small), len(handbook)]
    assert (pinned(client, large), pinned(client, small)) == (0, 20)


@pytest.mark.parametrize("cluster", [3], indirect=True)  # its own, as the members stay down
@pytest.mark.parametrize("client", ["host"], indirect=True)
def test_a_refused_pin_leaves_nothing_on_a_host_whose_members_are_down(cluster, client):
    long = compute(client, text(1, share(client, 1.4)))
    cluster.kill_zone("a")
    with pytest.raises((UnavailableError, DeadlineError)):
        client.pin(long)
    assert pinned(client, long) == 0
