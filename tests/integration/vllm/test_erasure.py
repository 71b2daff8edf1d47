"""Erasing a user or a cache salt, in both formats and with no option of the connector."""

import io
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import prompts
from kvorum.client.api.named import AsyncNamedValues
from kvorum.client.engines.vllm.events import host_index
from kvorum.client.engines.vllm.planning import conversations
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import ArenaFullError, UnavailableError
from tests.integration.support.settling import eventually
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fakes import FakeRequest

SYSTEM = tokens(256, "system")
HIT = 512
UNSAVED = {"kv_transfer_params": {"kvorum": {"save": False}}}
pytestmark = pytest.mark.usefixtures("short_packs")
on_windows = pytest.mark.parametrize("start", ["windows"], indirect=True)
on_blocks = pytest.mark.parametrize("start", ["blocks"], indirect=True)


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


@pytest.fixture(params=["blocks", "windows"])
def start(request, shared_cluster):
    with fleets.engines(request.param, shared_cluster.endpoints) as start:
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


def test_all_ranks_store_the_user_beyond_shared_tokens_and_the_salt_everywhere(start, store):
    """The shared tokens end inside a block, and the answer completes another."""
    engine, fields = start(ranks=2), named("ann", shared_tokens=300)
    prompt = chat("ann") + tokens(124, "question")
    request = engine.add(prompt, cache_salt="team", max_tokens=6, **fields)
    engine.settle()
    assert stored(engine, chat("ann"), "team") == HIT
    assert store.namespaces() == [engine.side.client.namespace]  # none on the strong tier
    assert prompts.delete_user(store, "ann") > 0
    assert stored(engine, chat("ann"), "team") == len(SYSTEM)
    assert present(engine, request.all_token_ids, "team") == present(engine, SYSTEM, "team")
    prompts.delete_salt(store, "team")
    assert present(engine, request.all_token_ids, "team") == 0


def test_kv_from_the_engines_own_caches_gets_the_owner_of_the_request_that_saves_it(start, store):
    engine = start()
    engine.side.save_policy.is_enabled = False
    engine.serve(chat(1))
    engine.side.save_policy.is_enabled = True
    turn = chat(1) + tokens(128, "turn")
    assert engine.serve(turn, **named("ann")) == HIT
    assert stored(engine, turn) == HIT + 128
    prompts.delete_user(store, "ann")
    assert present(engine, turn) == 0


def test_an_erased_system_prompt_is_stored_again_and_no_engine_loses_its_own_hits(start, store):
    """Ann has stored the system prompt. Bob's turn is an orphan until Carl's request."""
    engine = start()
    for user in ("ann", "bob"):
        engine.serve(chat(user), **named(user))
    engine.serve(chat(1), cache_salt="other")
    prompts.delete_user(store, "ann")
    assert [stored(engine, chat(user)) for user in ("ann", "bob")] == [0, 0]
    engine.serve(chat("carl"), **named("carl"))
    engine.side.load_policy.is_enabled = False
    assert engine.serve(chat("bob"), **UNSAVED) == HIT
    assert engine.serve(chat(1), cache_salt="other") == HIT
    engine.side.load_policy.is_enabled = True
    assert engine.serve_cold(chat("bob"), **UNSAVED) == HIT
    assert stored(engine, chat("ann")) == len(SYSTEM)


@on_blocks
def test_a_request_whose_only_step_precedes_its_lookup_stores_erased_blocks_again(start, store):
    engine, may_find = start(), threading.Event()
    engine.serve(chat(1), **named("ann"))
    prompts.delete_user(store, "ann")
    find = engine.side.finder.find
    engine.side.finder.find = lambda *args: may_find.wait(60) and find(*args)
    request = engine.add(chat(1), **named("bob"))
    engine.step()
    may_find.set()
    engine.side.states[request.request_id].pending.result()
    engine.settle()
    assert stored(engine, chat(1)) == HIT
    prompts.delete_user(store, "bob")
    assert present(engine, chat(1)) == 0


@on_windows
def test_a_router_credits_a_conversation_only_while_its_system_prompt_is_stored(
    start, store, monkeypatch
):
    def wait_for_credits(*expected):
        credit = engine.router.credit
        engine.step_until(lambda: (credit(chat("ann")), credit(chat("bob"))) == expected)

    monkeypatch.setattr(host_index, "_CHECK_INTERVAL_S", 0.01)
    engine = start(has_events=True)
    for user in ("ann", "bob"):
        engine.serve(chat(user), **named(user))
    wait_for_credits(HIT, HIT)
    prompts.delete_user(store, "ann")
    wait_for_credits(0, 0)
    engine.serve(chat("carl"), **named("carl"))
    wait_for_credits(len(SYSTEM), HIT)


@on_windows
def test_a_row_that_depends_on_a_token_beyond_shared_tokens_has_the_user(start, store):
    """With a draft model, a row has KV of the token after it."""
    engine = start()
    engine.side.finder.store.grid.lookahead = 1
    engine.serve([*chat(1), 9], **named("ann", shared_tokens=256))
    assert stored(engine, chat(1)) == HIT
    prompts.delete_user(store, "ann")
    assert stored(engine, chat(1)) == 128


@on_blocks
def test_until_the_nodes_keep_owners_only_requests_without_one_are_saved(start, caplog):
    engine = start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterMetadata, "keeps_owners", False)
        engine.add(chat(1), cache_salt="a")
        engine.serve(chat(2), **named("ann"))
        assert (present(engine, chat(1), "a"), present(engine, chat(2))) == (0, 0)
        engine.serve_cold(chat(3))
        assert engine.serve_cold(chat(3), **named("ann")) == HIT
    engine.serve_cold(chat(1), cache_salt="a")
    assert stored(engine, chat(1), "a") == HIT
    assert caplog.text.count("upgrade all members") == 1
    assert "too slow or fail" not in caplog.text


def test_a_worker_that_has_yet_to_learn_of_the_upgrade_fails_only_that_save(
    start, monkeypatch, caplog
):
    engine = start()
    monkeypatch.setattr(ClusterMetadata, "keeps_owners", False)
    monkeypatch.setattr(engine.side, "refuses_owner", lambda *_: False)
    engine.serve_cold(chat(1), cache_salt="a")
    engine.serve_cold(chat(2))
    assert (present(engine, chat(1), "a"), stored(engine, chat(2))) == (0, HIT)
    assert "Traceback" not in caplog.text


@on_blocks
def test_labels_that_cannot_be_written_delay_no_save_and_their_queue_is_limited(
    start, monkeypatch, caplog
):
    may_write, labels, errors = threading.Event(), [], [UnavailableError("no quorum")]

    def label(_index, _user, conversation, *_):
        may_write.wait(60)
        if errors:
            raise errors.pop()
        labels.append(conversation)

    monkeypatch.setattr(prompts.ConversationIndex, "label", label)
    monkeypatch.setattr(conversations, "_BACKLOG_MAX", 1)
    engine = start()
    try:
        engine.serve_cold(chat(1), **named("ann"))
        for name in ("a", "b"):
            engine.serve_cold(chat(name), **named("ann", conversation=name))
            assert stored(engine, chat(name)) == HIT
    finally:
        may_write.set()
    eventually(lambda: labels, "the retry")
    engine.side._labels.close()
    assert labels == ["a"]
    assert "did not list a conversation" in caplog.text


@on_blocks
def test_the_command_erases_a_salt_with_its_pins_and_fails_for_nothing(start, store, erase):
    engine = start(request_params=True)
    engine.serve_cold([*SYSTEM, 9], cache_salt="top secret")
    engine.serve_cold(chat(1), cache_salt="top secret", **named(name="pinned"))
    engine.serve_cold(chat(1), cache_salt="other")
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"], "the pin")
    code, result = erase("--cache-salt-file", "-", stdin=b"top secret \n")
    assert (code, "white space" in result["error"]["hint"]) == (3, True)
    code, result = erase("--cache-salt-file", "-", stdin="top secret\r\n\r\n".encode("utf-16"))
    assert (code, result["blocks"], pins.read()) == (0, 4, {})
    assert [present(engine, chat(1), salt) for salt in ("top secret", "other")] == [0, 4]
    code, result = erase("--cache-salt-file", "-", stdin=b"top secret")
    assert (code, "namespace invalidate" in result["error"]["message"]) == (3, True)


@pytest.mark.slow
def test_an_operators_pin_stays_although_the_user_has_stored_it(start, store):
    engine = start(request_params=True)
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    engine.serve_cold(chat("ann"), **named("ann", ttl_s=600, owner="ann"))
    engine.serve_cold([*SYSTEM, 9], **named(pin_tokens=256, ttl_s=600, name="system"))
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"] * 2, "two pins")
    engine.serve_cold(chat("other"))
    prompts.delete_user(store, "ann")
    (left,) = pins.read().values()
    assert all(stat.pinned for stat in pins.chains.stat(left.keys))
    assert [engine.serve_cold(chat(x), **UNSAVED) for x in ("ann", "other")] == [256, HIT]


@pytest.mark.slow
def test_a_later_turn_without_a_user_protects_nothing_even_with_a_mark(start, store):
    engine, later = start(request_params=True), chat("ann") + tokens(128, "later")
    pins = prompts.PinnedPrefixes(store, engine.side.client)
    engine.serve_cold(chat("ann"), **named("ann", shared_tokens=256))
    engine.serve_cold(later, **named(ttl_s=600))
    eventually(lambda: [name[:8] for name in pins.read()] == ["request/"], "the pin")
    prompts.delete_user(store, "ann")
    assert (stored(engine, later), pins.read()) == (256, {})


@pytest.mark.slow
def test_the_blocks_of_a_running_request_are_erased_on_every_host(start, store):
    """No end of the request is needed, as after a kill of its engine."""
    engine, other = start(), start(host="host-1")
    request = engine.add(chat("ann"), **named("ann"), max_tokens=100_000)
    engine.step_until(lambda: stored(engine, chat("ann")) == HIT)
    eventually(lambda: other.serve_cold(chat("ann"), **UNSAVED) == HIT, "a remote hit")
    assert not request.is_finished()
    assert prompts.delete_user(store, "ann").unconfirmed == ()
    assert [present(one, chat("ann")) for one in (engine, other)] == [0, 0]


@pytest.mark.slow
def test_a_named_conversation_is_listed_and_deleted_alone(start, store):
    engine = start()
    index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, engine.side.client))
    for name in ("a", "b"):
        engine.serve_cold(chat(name), **named("ann", conversation=name, shared_tokens=256))
    eventually(lambda: len(index.conversations("ann")) == 2, "both conversations")
    index.delete_conversation("ann", "a")
    assert [stored(engine, chat(name)) for name in ("a", "b")] == [256, HIT]
    assert [one.id for one in index.conversations("ann")] == ["b"]


@on_blocks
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
            engine.serve_cold(chat(user), **named(user))
            address(user)
            assert (delete(), present(engine, chat(user))) == (1, 0)
        engine.serve_cold(chat(1), cache_salt="salt")
        prompts.delete_salt(shop, "salt")
        engine.serve_cold(chat(2), **named("dee", conversation="trip"))
        index.delete_conversation("dee", "trip")
        assert (present(engine, chat(1), "salt"), present(engine, chat(2))) == (0, 0)


@on_blocks
def test_the_command_works_on_a_full_disk_and_names_no_release(start, erase, monkeypatch):
    engine = start()
    engine.serve_cold(chat("ann"), **named("ann"))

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
@on_blocks
def test_other_salts_are_saved_and_kept_while_one_is_erased_repeatedly(start, store):
    engine, chats = start(), [chat(number) for number in range(16)]
    engine.serve_cold(chat(1), cache_salt="leaving")
    with ThreadPoolExecutor(1) as thread:
        for prompt in chats:
            erasure = thread.submit(prompts.delete_salt, store, "leaving")
            engine.serve(prompt, cache_salt="staying")
            erasure.result()
    assert [stored(engine, prompt, "staying") for prompt in chats] == [HIT] * len(chats)
    assert present(engine, chat(1), "leaving") == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocks", "windows"])
def test_a_user_and_a_salt_are_saved_while_the_members_are_down(kind):
    with (
        LocalCluster(LocalSettings(zones=1, hosts=1)) as cluster,
        fleets.engines(kind, cluster.endpoints) as start,
    ):
        engine = start()
        engine.serve_cold(chat(1))
        engine.side.auditor.link.known_ledger()
        cluster.kill_zone("a")
        engine.serve_cold(chat(2), cache_salt="team", **named("ann"))
        assert engine.serve_cold(chat(2), cache_salt="team") == HIT


@pytest.mark.slow
def test_the_command_fails_while_a_lost_host_has_its_lease(capsys):
    with (
        LocalCluster(LocalSettings(zones=1, hosts=2)) as cluster,
        fleets.engines("blocks", cluster.endpoints) as start,
    ):
        engine = start()
        engine.serve_cold(chat("ann"), **named("ann"))
        namespace = engine.side.client.namespace
        flags = ["--endpoints", ",".join(cluster.endpoints), "--timeout", "5s", "--json"]
        assert run(["namespace", "update", namespace, "--host-lease", "1h", *flags]) == 0
        cluster.kill("host-1")
        assert run(["erase", "--user", "ann", *flags]) == 4
        (node,) = json.loads(capsys.readouterr().out.splitlines()[-1])["error"]["nodes"]
        assert (node["name"], bool(node["lease_ends"])) == ("host-1", True)
