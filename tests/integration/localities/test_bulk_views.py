"""Views of a real node's shared memory: read-only, valid for their lease, and released."""

from __future__ import annotations

import numpy as np
import pytest

from kvorum.client import Client, KvView
from kvorum.core.errors import InvalidArgumentError, LeaseExpiredError
from tests.integration.localities.site import Site
from tests.integration.support.clusters import pid_of
from tests.integration.support.memory import flip_in_arena
from tests.integration.support.prompts import Prompt
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow


BLOCKS = 6


@pytest.fixture
def client(site: Site) -> Client:
    return site.client(policy={"replicas": 3}, settings={"transport": "shm"})


def blocks_of(prompt: Prompt) -> list[bytes]:
    """Return the bytes of each block of a prompt."""
    cut = np.split(prompt.kv, BLOCKS, axis=3)
    return [block.tobytes() for block in cut]


@pytest.mark.smoke
@pytest.mark.parametrize("verify", [True, False])
def test_view_exposes_the_stored_bytes_read_only(client: Client, verify: bool) -> None:
    prompt = Prompt.draw(BLOCKS, 1, verify)
    client.store(prompt.tokens, prompt.kv)
    with client.view(client.lookup(prompt.tokens), verify=verify) as view:
        assert (view.tokens, view.shared, view.valid) == (len(prompt.tokens), True, True)
        assert [block.tobytes() for block in view.blocks] == blocks_of(prompt)
        with pytest.raises(ValueError, match="read-only"):
            view.blocks[0][...] = 0
        with pytest.raises(ValueError, match="WRITEABLE"):
            view.blocks[0].flags.writeable = True
    assert not view.valid
    assert client.stats.views == 1


def test_view_can_cover_a_range_of_layers(client: Client) -> None:
    prompt = Prompt.draw(BLOCKS, 2)
    client.store(prompt.tokens, prompt.kv)
    with client.view(client.lookup(prompt.tokens), layers=(1, 2)) as view:
        shown = np.concatenate(view.blocks, axis=3)
        assert shown.tobytes() == prompt.kv[1:2].tobytes()


def test_view_keeps_deleted_blocks_from_being_overwritten(
    client: Client,
) -> None:
    prompt = Prompt.draw(BLOCKS, 3)
    client.store(prompt.tokens, prompt.kv)
    with client.view(client.lookup(prompt.tokens, lease_s=0.0)) as view:
        client.delete(prompt.tokens)
        for seed in range(40):
            other = Prompt.draw(64, 4, seed)
            client.store(other.tokens, other.kv)
        assert [block.tobytes() for block in view.blocks] == blocks_of(prompt)
        view.check()


def test_view_under_the_lookups_lease_is_invalidated_by_a_delete(client: Client) -> None:
    prompt = Prompt.draw(BLOCKS, 8)
    client.store(prompt.tokens, prompt.kv)
    view = client.view(client.lookup(prompt.tokens))
    assert view.valid
    client.delete(prompt.tokens)
    eventually(lambda: view.valid, "the view has ended", holds=lambda valid: not valid)
    with pytest.raises(LeaseExpiredError):
        view.check()


def test_view_with_an_expired_lease_raises(client: Client) -> None:
    prompt = Prompt.draw(BLOCKS, 5)
    client.store(prompt.tokens, prompt.kv)
    hit = client.lookup(prompt.tokens)
    view = client.view(hit, lease_s=0.1)
    eventually(lambda: view.valid, "the lease has ended", holds=lambda valid: not valid)
    with pytest.raises(LeaseExpiredError):
        view.check()
    view.close()
    with pytest.raises(LeaseExpiredError), client.view(hit, lease_s=0.1) as short:
        eventually(lambda: short.valid, "the lease has ended", holds=lambda valid: not valid)
    again = client.view(hit)
    assert again.valid
    again.close()


def test_lease_error_does_not_mask_an_exception_in_the_with_block(client: Client) -> None:
    prompt = Prompt.draw(BLOCKS, 6)
    client.store(prompt.tokens, prompt.kv)

    def fail(view: KvView) -> None:
        with view:
            view.close()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail(client.view(client.lookup(prompt.tokens)))


def test_closed_views_are_released(client: Client) -> None:
    """However many views come and go, the node has room for the next."""
    prompt = Prompt.draw(BLOCKS, 7)
    client.store(prompt.tokens, prompt.kv)
    hit = client.lookup(prompt.tokens)
    for _ in range(6_000):
        client.view(hit, verify=False).close()
    with client.view(hit) as view:
        assert view.shared


def test_view_of_a_corrupt_block_falls_back_to_another_replica(site: Site, client: Client) -> None:
    prompt = Prompt.draw(BLOCKS, 8)
    client.store(prompt.tokens, prompt.kv)
    eventually(
        lambda: [len(stat.zones) for stat in client.stat(prompt.tokens)],
        "every block is in all zones",
        holds=lambda zones: min(zones) == 3,
    )
    hit = eventually(
        lambda: client.lookup(prompt.tokens),
        "the nearest replica answers, and not the target of a hedge",
        holds=lambda hit: [block.nodes for block in hit.blocks] == [("kvorum-a-0",)] * BLOCKS,
    )
    assert flip_in_arena(pid_of(site.cluster, "kvorum-a-0"), blocks_of(prompt)[2])
    with client.view(hit) as view:
        assert [block.tobytes() for block in view.blocks] == blocks_of(prompt)
        assert not view.shared
    assert client.stats.corrupt_blocks == client.stats.reported_blocks == 1


def test_without_shared_memory_a_view_is_a_copy(site: Site) -> None:
    prompt = Prompt.draw(BLOCKS, 9)
    with site.client(settings={"transport": "tcp"}) as client:
        client.store(prompt.tokens, prompt.kv)
        with client.view(client.lookup(prompt.tokens), lease_s=0.01) as view:
            assert (view.shared, view.until) == (False, float("inf"))
            assert [block.tobytes() for block in view.blocks] == blocks_of(prompt)
            with pytest.raises(ValueError, match="read-only"):
                view.blocks[0][...] = 0
        assert not client.view(client.lookup([1, 2, 3]))


@pytest.mark.parametrize("lease_s", [-1, 61, "1", True])
def test_a_lease_out_of_its_range_is_refused(client: Client, lease_s: float) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        client.view(client.lookup([1] * 32), lease_s=lease_s)
    assert caught.value.field == "lease_s"
