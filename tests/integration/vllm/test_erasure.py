"""Erasing a user or a cache salt, on both routes and with no option of the connector."""

import io
import json
import threading

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import prompts
from kvorum.client.api.named import AsyncNamedValues
from kvorum.client.engines.shared import request_filing
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.prompts import saves
from kvorum.client.prompts.saves import SaveIndex
from kvorum.core.errors import ArenaFullError, UnavailableError
from tests.integration.support.settling import eventually
from tests.integration.vllm import both_routes
from tests.integration.vllm.direct_engine import tokens
from tests.integration.vllm.fakes import FakeRequest

SYSTEM = tokens(256, "system")
HIT = 512
UNSAVED = {"kv_transfer_params": {"kvorum": {"save": False}}}
quick_routes = pytest.mark.parametrize("start", ["direct", "tier"], indirect=True)
direct_route = pytest.mark.parametrize("start", ["direct"], indirect=True)


def chat(seed):
    return SYSTEM + tokens(HIT + 1 - len(SYSTEM), seed)


def named(user=None, **params):
    return {"kv_transfer_params": {"kvorum": params | ({"user": user} if user else {})}}


def stored(engine, prompt, salt=None):
    """Return the leading tokens of full attention that the cluster has."""
    extras = engine.side.lookups.keys.extras(FakeRequest([], cache_salt=salt))
    return engine.side.finder.find(prompt, extras).tokens


def present(engine, prompt, salt=None):
    """Count all blocks of a prompt, including those that no lookup reaches."""
    extras = engine.side.lookups.keys.extras(FakeRequest([], cache_salt=salt))
    keys = engine.side.finder.block_keys().saved(prompt, extras)
    return sum(stat.reason is None for stat in ChainOps(engine.side.client).stat(keys))


def records(store):
    index = SaveIndex(store)
    return [record for part in index.read(index.tags()) for record in part.records]


@pytest.fixture(params=["direct", "tier", "tier-full"])
def start(request, shared_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(request_filing, "_ATTEMPTS_S_MAX", 60.0)
    with both_routes.engines(request.param, shared_cluster.endpoints, tmp_path) as start:
        yield start


@pytest.fixture
def store(shared_cluster):
    with prompts.PromptStore(shared_cluster.endpoints, timeout_s=20) as store:
        yield store


@pytest.fixture
def erase(shared_cluster, capsys, monkeypatch):
    """Return a function that runs the command, and returns its exit code and JSON."""

    def erase(*flags, stdin=b""):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        endpoints = ",".join(shared_cluster.endpoints)
        code = run(["erase", *flags, "--endpoints", endpoints, "--json"])
        return code, json.loads(capsys.readouterr().out)

    return erase


@quick_routes
def test_only_what_a_user_has_stored_is_erased_and_goes_with_its_last_user(start, store):
    """Ann is the first with a document, behind a system prompt from a request without a user."""
    engine, document = start(), chat("document")[:HIT]
    ann, bob = (document + tokens(129, user) for user in ("ann", "bob"))
    engine.serve(chat("other"))
    request = engine.submit(ann, **named("ann"), max_tokens=130)
    engine.engine.settle()
    engine.serve(bob, **named("bob"))
    assert prompts.delete_user(store, "ann").kept > 0
    assert [stored(engine, prompt) for prompt in (ann, bob)] == [HIT, HIT + 128]
    assert prompts.delete_user(store, "bob") > 0
    assert [stored(engine, x) for x in (ann, bob, chat("other"))] == [256, 256, HIT]
    assert present(engine, request.all_token_ids) == present(engine, SYSTEM)


@quick_routes
def test_nothing_is_saved_before_its_record_or_without_it(start, monkeypatch):
    engine, may_write = start(), threading.Event()

    def fail(*_):
        may_write.wait()
        raise UnavailableError("no quorum")

    monkeypatch.setattr(SaveIndex, "write", fail)
    monkeypatch.setattr(request_filing, "_ATTEMPTS_S_MAX", 0.0)
    try:
        requests = [engine.submit(chat(1), cache_salt="a"), engine.submit(chat(2), **named("ann"))]
        engine.engine.step_until(lambda: all(request.is_finished() for request in requests))
        engine.submit(unnamed := tokens(HIT + 1, "unnamed"))
        engine.engine.step_until(lambda: stored(engine, unnamed) == HIT)
        assert (present(engine, chat(1), "a"), present(engine, chat(2))) == (0, 0)
    finally:
        may_write.set()
    engine.engine.settle()
    assert (present(engine, chat(1), "a"), present(engine, chat(2))) == (0, 0)


@direct_route
def test_the_command_erases_a_salt_with_its_pins_and_fails_for_nothing(start, store, erase):
    engine = start(request_params=True)
    engine.serve([*SYSTEM, 9], cache_salt="top secret")
    engine.serve(chat(1), cache_salt="top secret", **named(name="pinned"))
    engine.serve(chat(1), cache_salt="other")
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"], "the pin")
    assert "top secret" not in repr(records(store))
    code, result = erase("--cache-salt-file", "-", stdin=b"top secret \n")
    assert (code, "white space" in result["error"]["hint"]) == (3, True)
    code, result = erase("--cache-salt-file", "-", stdin="top secret\r\n\r\n".encode("utf-16"))
    assert (code, result["blocks"], pins.read()) == (0, 4, {})
    assert [present(engine, chat(1), salt) for salt in ("top secret", "other")] == [0, 4]
    code, result = erase("--cache-salt-file", "-", stdin=b"top secret")
    assert (code, "namespace invalidate" in result["error"]["message"]) == (3, True)


@direct_route
def test_a_full_index_deletes_blocks_before_their_records(start, store, monkeypatch):
    engine, index = start(), SaveIndex(store)
    for user in ("ann", "bob"):
        engine.serve(tokens(HIT + 1, user), **named(user))
    engine.side.client.pin(tokens(HIT + 1, "bob"))
    fills = iter([True])
    monkeypatch.setattr(saves, "SEGMENT_RECORDS", 2)
    monkeypatch.setattr(saves, "SAVE_WINDOW_S", 0.0)
    monkeypatch.setattr(SaveIndex, "_is_full", lambda _: next(fills, False))
    index.compact()
    assert [stored(engine, tokens(HIT + 1, user)) for user in ("ann", "bob")] == [0, HIT]
    assert len(records(store)) == 1
    engine.side.client.unpin(tokens(HIT + 1, "bob"))
    assert prompts.delete_user(store, "bob") == 4
    assert index.tags() == {}


@direct_route
def test_a_recorded_turn_is_erased_after_its_conversation_has_expired(start, store):
    engine = start()
    engine.serve(chat(1))
    index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, engine.side.client))
    assert index.record("ann", "1", chat(1))
    table = store.table("conversations", quota_bytes=1)
    table.replace_all({entry.name: (entry.version, None) for entry in table.list()})
    assert prompts.delete_user(store, "ann") == 4


@pytest.mark.slow
def test_requests_without_a_user_or_a_salt_do_not_open_the_index(start, store):
    engine = start()
    engine.serve(chat(1))
    assert store.namespaces() == [engine.side.client.namespace]


@pytest.mark.slow
@pytest.mark.parametrize("pin", [{"name": "system"}, {}])
def test_an_operators_pin_stays_although_the_user_has_stored_it(start, store, pin):
    engine = start(request_params=True)
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    engine.serve(chat("ann"), **named("ann", ttl_s=600, owner="ann"))
    engine.serve([*SYSTEM, 9], **named(pin_tokens=256, ttl_s=600, **pin))
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"] * 2, "two pins")
    engine.serve(chat("other"))
    prompts.delete_user(store, "ann")
    (left,) = pins.read().values()
    assert all(stat.pinned for stat in pins.chains.stat(left.keys))
    assert [engine.serve(chat(x), **UNSAVED) for x in ("ann", "other")] == [256, HIT]


@pytest.mark.slow
def test_a_later_turn_without_a_user_protects_nothing_even_with_a_mark(start, store):
    engine, later = start(request_params=True), chat("ann") + tokens(128, "later")
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    engine.serve(chat("ann"), **named("ann", shared_tokens=256))
    engine.serve(later, **named(ttl_s=600))
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"], "the pin")
    prompts.delete_user(store, "ann")
    assert (stored(engine, later), pins.read()) == (256, {})


@pytest.mark.slow
def test_users_that_have_stored_a_system_prompt_together_keep_it_for_each_other(start, store):
    engine = start()
    for user in ("ann", "bob"):
        engine.submit(chat(user), **named(user))
    engine.engine.settle()
    prompts.delete_user(store, "ann")
    assert [stored(engine, chat(user)) for user in ("ann", "bob")] == [256, HIT]
    prompts.delete_user(store, "bob")
    assert present(engine, chat("bob")) == 0


@pytest.mark.slow
def test_a_user_that_has_only_hit_keeps_the_blocks_and_inherits_them(start, store):
    engine = start()
    engine.serve(chat(1), **named("ann"))
    engine.serve(chat(1), **named("bob"))
    eventually(lambda: len(records(store)) == 2, "the record of a hit")
    prompts.delete_user(store, "ann")
    assert stored(engine, chat(1)) == HIT
    prompts.delete_user(store, "bob")
    assert present(engine, chat(1)) == 0


@pytest.mark.slow
def test_the_blocks_of_a_running_request_are_erased_on_every_host(start, store):
    """No end of the request is needed, as after a kill of its engine."""
    engine, other = start(), start(host="host-1")
    request = engine.submit(chat("ann"), **named("ann"), max_tokens=100_000)
    engine.engine.step_until(lambda: stored(engine, chat("ann")) == HIT)
    eventually(lambda: other.serve(chat("ann"), **UNSAVED) == HIT, "a remote hit")
    assert not request.is_finished()
    assert prompts.delete_user(store, "ann").unconfirmed == ()
    assert [present(one, chat("ann")) for one in (engine, other)] == [0, 0]


@pytest.mark.slow
def test_a_save_that_arrives_after_an_erasure_is_found_by_the_next(start, store):
    engine = start()
    request = engine.submit(chat("ann"), **named("ann"))
    engine.engine.step_until(lambda: engine.side.states[request.request_id].filing)
    eventually(lambda: records(store), "the record")
    prompts.delete_user(store, "ann")
    engine.engine.settle()
    prompts.delete_user(store, "ann")
    assert present(engine, chat("ann")) == 0


@pytest.mark.slow
def test_an_engine_does_not_save_erased_blocks_from_its_own_caches(start, store):
    engine = start()
    engine.serve(chat("ann"), **named("ann"))
    prompts.delete_user(store, "ann")
    assert engine.serve_warm(chat("ann")) > 0
    assert present(engine, chat("ann")) == 0


@pytest.mark.slow
def test_a_named_conversation_is_listed_and_deleted_alone(start, store):
    engine = start()
    index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, engine.side.client))
    for name in ("a", "b"):
        engine.serve(chat(name), **named("ann", conversation=name))
    eventually(lambda: len(index.conversations("ann")) == 2, "both conversations")
    index.delete_conversation("ann", "a")
    assert [stored(engine, chat(name)) for name in ("a", "b")] == [256, HIT]
    assert [one.id for one in index.conversations("ann")] == ["b"]


@pytest.mark.slow
def test_engines_merge_records_into_segments_that_are_erasable(start, store, monkeypatch):
    monkeypatch.setattr(saves, "SEGMENT_RECORDS", 2)
    engine, users = start(), [f"user-{number}" for number in range(5)]
    for user in users:
        engine.serve(chat(user), **named(user))
    eventually(lambda: any(name.startswith("k/") for name in SaveIndex(store).tags()), "a segment")
    for user in users:
        assert stored(engine, chat(user)) == HIT
        prompts.delete_user(store, user)
    assert [present(engine, chat(user)) for user in users] == [0] * 5


@direct_route
def test_one_call_erases_a_user_in_stores_of_every_name(start, shared_cluster, erase):
    engine = start()
    with prompts.PromptStore(shared_cluster.endpoints, name="shop.eu", timeout_s=20) as shop:
        index = prompts.ConversationIndex(prompts.PinnedPrefixes(shop, engine.side.client))
        address = prompts.ToolCache(shop).cached(600, name="address", user="x")(lambda x: x)
        calls = {
            "ann": lambda: prompts.delete_user(shop, "ann").values,
            "bob": lambda: index.delete_user("bob").values,
            "cy": lambda: erase("--user", "cy")[1]["values"],
        }
        for user, delete in calls.items():
            engine.serve(chat(user), **named(user))
            address(user)
            assert (delete(), present(engine, chat(user))) == (1, 0)
        engine.serve(chat(1), cache_salt="salt")
        prompts.delete_salt(shop, "salt")
        engine.serve(chat(2), **named("dee", conversation="trip"))
        index.delete_conversation("dee", "trip")
        assert (present(engine, chat(1), "salt"), present(engine, chat(2))) == (0, 0)


@direct_route
def test_the_command_works_on_a_full_disk_and_names_no_release(start, erase, monkeypatch):
    engine = start()
    engine.serve(chat("ann"), **named("ann"))

    async def refuse(*_, **__):
        raise ArenaFullError("the disk is almost full")

    monkeypatch.setattr(AsyncNamedValues, "put", refuse)
    code, result = erase("--user", "ann")
    assert (code, present(engine, chat("ann"))) == (0, 0)
    assert "0.7.0" not in str((result, erase("--user", "bob")))


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        [],
        ["--user", "a", "--cache-salt-file", "-"],
        ["--cache-salt-file", "-"],
        ["--cache-salt-file", "hunter2"],
        ["--user", ""],
    ],
)
def test_the_command_refuses_bad_input_without_showing_it(erase, flags):
    code, result = erase(*flags)
    assert (code, "hunter2" in str(result)) == (2, False)


@pytest.mark.slow
@direct_route
@pytest.mark.parametrize("share", [0.5, 2.0], ids=["own limit", "refused writes"])
def test_the_index_stays_within_its_quota_and_leaves_no_block_behind(
    start, store, monkeypatch, share
):
    monkeypatch.setattr(saves, "_ARCHIVE_SHARE", share)
    monkeypatch.setattr(saves, "SEGMENT_RECORDS", 4)
    monkeypatch.setattr(saves, "SAVE_WINDOW_S", 0.0)
    monkeypatch.setattr(saves, "ARCHIVE_QUOTA_BYTES", 16 << 10)
    engine, chats = start(), [tokens(HIT + 1, number) for number in range(48)]
    for prompt in chats:
        engine.serve(prompt, cache_salt="salt")
        SaveIndex(store).compact()
    assert 0 < sum(present(engine, prompt, "salt") > 0 for prompt in chats) < len(chats)
    prompts.delete_salt(store, "salt")
    assert not any(present(engine, prompt, "salt") for prompt in chats)


@pytest.mark.slow
def test_the_command_fails_while_a_lost_host_has_its_lease(tmp_path, capsys):
    with (
        LocalCluster(LocalSettings(zones=1, hosts=2)) as cluster,
        both_routes.engines("direct", cluster.endpoints, tmp_path) as start,
    ):
        engine = start()
        engine.serve(chat("ann"), **named("ann"))
        namespace = engine.side.client.namespace
        flags = ["--endpoints", ",".join(cluster.endpoints), "--timeout", "5s", "--json"]
        assert run(["namespace", "update", namespace, "--host-lease", "1h", *flags]) == 0
        cluster.kill("host-1")
        assert run(["erase", "--user", "ann", *flags]) == 4
        (node,) = json.loads(capsys.readouterr().out.splitlines()[-1])["error"]["nodes"]
        assert (node["name"], bool(node["lease_ends"])) == ("host-1", True)
