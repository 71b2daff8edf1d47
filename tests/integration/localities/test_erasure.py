"""The nodes erase blocks by their owner, in every locality and on both tiers."""

import hashlib
import secrets

import msgspec
import numpy as np
import pytest

from kvorum.client import MissReason, prompts
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.prompts.saves import SaveRecord
from tests.integration.localities.blocks import BLOCK, compute, pinned, present, text
from tests.integration.support.owners import owned_by
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

SYSTEM = text(1, 4)
both_tiers = pytest.mark.parametrize("tier", ["eventual", "strong"])


@pytest.fixture
def ann():
    """A name of its own, because an erasure covers the namespaces of all tests."""
    return secrets.token_hex(8)


def chat(client, seed, user, salt=None, conversation=None):
    with owned_by(user, salt, conversation):
        return compute(client, SYSTEM + text(seed, 3), salt)


@both_tiers
def test_an_erasure_removes_what_its_owner_has_stored_and_nothing_else(site, store, ann, tier):
    client = site.client(policy={"tier": tier})
    compute(client, SYSTEM)
    own, other = chat(client, 2, ann), chat(client, 3, "bob")
    salted = chat(client, 4, "bob", salt=ann)

    done = prompts.delete_user(store, ann)
    assert (done, done.unconfirmed) == (3, ())
    eventually(lambda: present(client, own) == 4)
    assert (present(client, other), present(client, salted, ann)) == (7, 7)
    assert prompts.delete_salt(store, ann) == 7
    eventually(lambda: not present(client, salted, ann))
    assert prompts.delete_user(store, ann).recorded == 0
    assert present(client, chat(client, 2, ann)) == 7


def test_conversations_hit_again_once_their_erased_start_is_stored(client, store, ann):
    chat(client, 2, ann)
    other = chat(client, 3, "bob")
    prompts.delete_user(store, ann)
    miss = client.lookup(other, lease_s=0)
    assert miss.tokens == 0
    assert miss.reason is not MissReason.INVALIDATED
    compute(client, SYSTEM)
    eventually(lambda: client.lookup(other, lease_s=0).tokens == 7 * BLOCK)


@both_tiers
def test_an_operators_pin_keeps_a_users_blocks_but_not_a_salts(site, store, ann, tier):
    client = site.client(policy={"tier": tier})
    pins = prompts.PinnedPrefixes(store, client)
    own = chat(client, 2, ann, salt=ann)
    assert pins.pin("system", SYSTEM, extras=ann)
    pins.hold("request/owner/#turn", pins.chains.keys(own, ann), 2e9)

    assert prompts.delete_user(store, ann).kept == 4
    eventually(lambda: client.lookup(own, extras=ann, lease_s=0).tokens == 4 * BLOCK)
    assert [*pins.names()] == ["system"]
    prompts.delete_salt(store, ann)
    eventually(lambda: not present(client, own, ann))
    assert (pins.names(), pinned(client, own, ann)) == ({}, 0)


def test_an_overwrite_without_a_user_keeps_the_blocks_erasable(client, store, ann):
    own = chat(client, 2, ann)
    kv = np.zeros((TENSORS.layers, 2, TENSORS.kv_heads, len(own), TENSORS.head_size), np.float16)
    assert client.store(own, kv, overwrite=True).stored == 7
    prompts.delete_user(store, ann)
    eventually(lambda: not present(client, own))


@pytest.mark.parametrize("kind", ["saves", "saves-archive"])
def test_a_record_of_0_8_leads_to_its_blocks_also_with_dynamos_tag(client, store, ann, kind):
    salt, chains = f"dynamo-cache-salt:{ann}", ChainOps(client)
    keys = chains.keys(compute(client, SYSTEM, salt), salt)
    slots = np.array(chains.slots(keys), "<u2").tobytes()
    name = hashlib.sha256(b"kvorum.salt-name.v1\0" + salt.encode()).hexdigest()[:32]
    own = SaveRecord(client.namespace, 0.0, b"".join(keys), slots, salt=name)
    other, table = SaveRecord(client.namespace, 0.0, salt="other"), store.table(kind, quota_bytes=0)
    if kind == "saves":
        table.put(f"1/{own.tags().hex()}", msgspec.msgpack.encode([own]))
    else:
        table.put("t/1", own.tags() + other.tags())
        table.put("k/1", msgspec.msgpack.encode([own, other]))

    assert prompts.delete_salt(store, ann).recorded == 4
    assert present(client, SYSTEM, salt) == 0
    assert prompts.delete_salt(store, ann).recorded == 0
    assert len(table.list()) == (0 if kind == "saves" else 2)


@pytest.mark.slow
def test_a_conversation_is_erased_alone(client, pins, ann):
    compute(client, SYSTEM)
    trip, taxes = chat(client, 2, ann, None, "trip"), chat(client, 3, ann, None, "taxes")
    assert prompts.ConversationIndex(pins).delete_conversation(ann, "trip") == 3
    eventually(lambda: (present(client, trip), present(client, taxes)) == (4, 7))


def test_a_listed_block_that_its_owner_has_lost_does_not_count_as_kept(client, pins, store, ann):
    """`record` protects no block that the user's own request has stored."""
    own = chat(client, 2, ann)
    index = prompts.ConversationIndex(pins)
    assert index.record(ann, "trip", own, shared_tokens=len(SYSTEM))
    assert prompts.delete_user(store, ann).kept == 0
    eventually(lambda: not present(client, own))
