"""The pins that an engine makes for its requests: limits, owners and expiry."""

import time

import pytest

from kvorum.client.engines.shared import request_pins
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.request_pins import PinLimits, RequestPins
from kvorum.client.prompts import ConversationIndex
from tests.integration.localities.blocks import compute, pinned, present, text
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

SYSTEM = text(1, 4)


@pytest.fixture
def request_(pins, monkeypatch):
    """Submits a request to an engine that may pin ten blocks for 1,000 s."""
    monkeypatch.setattr(request_pins, "_SWEEP_S", 0.1)
    engine = RequestPins(pins, PinLimits(1_000, 10), block_bytes=1)

    def submit(tokens, salt=None, **given):
        params = RequestParams.parse(given)
        keys = [pins.chains.keys(tokens[: pin.pin_tokens], None) for pin in params.pins]
        engine.submit(params, salt, lambda: keys)

    yield submit
    engine.close()


def wait_for(pins, count):
    def is_settled():
        names = pins.names()
        return len(names) == count and all(name.startswith("request/") for name in names)

    eventually(is_settled, f"{count} pins")


def test_a_prefix_is_pinned_once_stored_and_until_its_ttl(request_, pins, client):
    request_(SYSTEM + text(2, 2), pin_tokens=len(SYSTEM) + 1, ttl_s="1d", name="a")
    tokens = compute(client, SYSTEM + text(2, 2))
    wait_for(pins, 1)
    (pin,) = pins.read().values()
    assert pinned(client, tokens) == 4
    assert pin.expires_at <= time.time() + 1_100
    request_(SYSTEM, ttl_s=1e-310, name="a")
    wait_for(pins, 0)
    assert pinned(client, tokens) == 0


def test_only_the_same_salt_and_owner_unpin(request_, pins, client):
    callers = [("a", None), ("b", None), ("a", "other")]
    for salt, owner in callers:
        request_(compute(client, SYSTEM), salt, owner=owner, name="n")
    for count, (salt, owner) in zip((3, 2, 1), callers, strict=True):
        wait_for(pins, count)
        assert pinned(client, SYSTEM) == 4
        request_([1], salt, owner=owner, name="n", ttl_s=0)
    wait_for(pins, 0)
    assert pinned(client, SYSTEM) == 0


def test_shared_blocks_count_once_against_the_limit(request_, client, caplog):
    prompts = [compute(client, SYSTEM + text(seed, 3)) for seed in (2, 3, 4)]
    for tokens in prompts:
        request_(tokens, ttl_s=600)
    eventually(lambda: "requests would pin 13 bytes" in caplog.text, "the refusal")
    assert [pinned(client, tokens) for tokens in prompts] == [7, 7, 4]


def test_a_turn_replaces_the_last_turns_pin_but_not_the_system_prompts(request_, pins, client):
    for blocks in (1, 2, 3):
        tokens = compute(client, SYSTEM + text(2, blocks))
        request_(tokens, pins=[{"pin_tokens": len(SYSTEM)}, {}])
        expected = [len(SYSTEM), len(tokens)]
        eventually(lambda both=expected: sorted(pins.names().values()) == both, "two pins")


def test_a_requests_pin_does_not_protect_a_deleted_user(request_, pins, client):
    index, tokens = ConversationIndex(pins), compute(client, SYSTEM + text(2, 2))
    index.record("ann", "1", tokens, shared_tokens=len(SYSTEM))
    request_(tokens, pins=[{"pin_tokens": len(SYSTEM)}, {}])
    wait_for(pins, 2)
    index.delete_user("ann")
    assert (present(client, tokens), [*pins.names().values()]) == (4, [len(SYSTEM)])
