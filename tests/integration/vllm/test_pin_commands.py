"""`kvorum pin`, `unpin`, `pins` and `explain` in both formats, whose engines check their loads."""

import contextlib
import json
import secrets
import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest

from kvorum.cli.main import run
from kvorum.client import AsyncAdmin, KeyExtras
from kvorum.client.engines.vllm.formats.key_layout import describe_keys
from kvorum.client.engines.vllm.provenance.request_keys import key_extras
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.core.errors import InvalidArgumentError
from kvorum.tools.prompts import pins
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token, billed, flush, with_admin
from tests.integration.vllm import fleets, frontend
from tests.integration.vllm.fake_engine import BLOCK

SYSTEM = "Answer in one sentence. " * 22
TOOLS = [{"type": "function", "function": {"name": "search"}}]
on_blocks = pytest.mark.parametrize("kind", ["blocks"])
on_windows = pytest.mark.parametrize("kind", ["windows"])


@pytest.fixture(params=["blocks", "windows"])
def kind(request):
    return request.param


@pytest.fixture
def options():
    return {}


@pytest.fixture
def kvorum(shared_cluster, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("VLLM_API_KEY", raising=False)

    def call(*words, code=0, as_json=True):
        capsys.readouterr()
        endpoints = f"--endpoints={','.join(shared_cluster.endpoints)}"
        status = run([*words, endpoints, *["--json"] * as_json])
        output = capsys.readouterr()
        assert status == code, output
        return json.loads(output.out) if as_json else output.out + output.err

    return call


@pytest.fixture
def server(kind, options, shared_cluster):
    """A frontend and its engine, whose model has a name of its own."""
    model = f"Team/{secrets.token_hex(8)}"

    async def is_reported():
        async with AsyncAdmin(shared_cluster.endpoints) as admin:
            return any(model in one.names for one in await admin.models())

    with fleets.engines(kind, shared_cluster.endpoints, **options) as start:
        engine = start()
        engine.side._model = model
        engine.side._describe_engine()
        eventually(lambda: engine.side.client.run(is_reported()), "the engine's report")
        with frontend.serving(engine, model) as server:
            yield server


def chat(question="What is new?", system=SYSTEM, **fields):
    roles = {"system": system, "user": question}
    return {"messages": [{"role": x, "content": text} for x, text in roles.items()], **fields}


def saved(value, name="request.json"):
    with open(name, "w", encoding="utf-8-sig", newline="\r\n") as file:  # noqa: PTH123
        file.write(value if isinstance(value, str) else json.dumps(value, indent=1))
    return name


def remove_blocks(server, body, is_removed=lambda stat: not stat.pinned):
    """Delete those of a request's blocks that eviction could take."""
    side = server.engine.side
    extras = key_extras("", body.get("cache_salt"))
    keys, chains = (
        side.finder.block_keys().saved(frontend.render(body), extras),
        ChainOps(side.client),
    )
    slots = dict(zip(keys, chains.slots(keys), strict=True))
    removed = [x.key for x in chains.stat(keys) if x.reason is None and is_removed(x)]
    chains.delete_blocks({key: slots[key] for key in removed}, set())


def poll_if_needed(poll, state):
    tokens = state.request.num_prompt_tokens
    return poll(state) if state.local_tokens < tokens - tokens % BLOCK else None


def run_quietly(kvorum, words):
    with contextlib.suppress(AssertionError):
        return kvorum(*words)
    return None


def test_a_pin_keeps_what_later_requests_load(kvorum, server):
    body, url = chat(tools=TOOLS, cache_salt="team-a"), f"--url={server.url}/v1/"
    request = f"--request={saved(body | {'stream': True, 'model': 'alias'})}"
    assert kvorum("explain", url, request, code=3)["cause"] == "NEVER_STORED"
    assert not any("completions" in path for path in server.paths)

    pin = kvorum("pin", url, request)
    assert pin["pinned_blocks"] == pin["blocks"]
    remove_blocks(server, body)
    later = chat("Another question, which is long. " * 5, tools=TOOLS, cache_salt="team-a")
    found = kvorum("explain", url, f"--request={saved(later, 'later.json')}", code=3)
    assert server.run(later) == found["tokens_found"] == pin["tokens"] >= 512
    assert kvorum("explain", url, "--request=later.json")["tokens_found"] == server.run(later)

    assert [one["name"] for one in kvorum("unpin", url, request)["unpinned"]] == [pin["name"]]
    remove_blocks(server, body)
    assert kvorum("explain", url, request, code=3)["tokens_found"] == 0


@on_blocks
def test_a_requests_turns_are_pinned_only_on_demand(kvorum, server):
    """An agent's request ends in a tool's result, so no last user message marks its turns."""
    body = chat(kv_transfer_params={"kvorum": {"user": "dora"}})
    body["messages"].append({"role": "tool", "content": "Dora owes the shop money. " * 20})
    flags = f"--url={server.url}", f"--request={saved(body)}"
    server.run(body)
    system = kvorum("pin", *flags)
    kvorum("erase", "--user=dora")
    assert kvorum("explain", *flags, code=3)["tokens_found"] == system["tokens"] == 512

    whole = kvorum("pin", *flags, "--with-turns")
    assert whole["tokens"] == 1024
    for pin in (whole, system):
        assert [one["name"] for one in kvorum("unpin", *flags)["unpinned"]] == [pin["name"]]


@on_blocks
def test_a_request_that_does_not_mark_its_turns_is_refused(kvorum, server):
    for body in ({"prompt": SYSTEM}, chat(documents=[{"text": "Dora's contract"}])):
        error = kvorum("pin", f"--url={server.url}", f"--request={saved(body)}", code=2)["error"]
        assert "--with-turns" in error["hint"]
    assert not server.paths


@on_windows
def test_explain_says_that_only_the_window_is_missing(kvorum, server):
    body, side = chat(), server.engine.side
    server.run(body)
    window = side.finder.block_keys().restored(frontend.render(body)[:-1], KeyExtras())[-1]
    remove_blocks(server, body, lambda stat: stat.key == window)
    words = "explain", f"--url={server.url}", f"--request={saved(body)}"
    text = kvorum(*words, code=3, as_json=False)
    assert "cached: 0 of 571 tokens" in text
    assert "recurrent state at their end: 560 more tokens" in text


@pytest.mark.slow
@on_blocks
@pytest.mark.parametrize("options", [{"request_params": True}])
def test_pins_lists_owners_and_unpin_ends_only_one(kvorum, server):
    model, url = f"--namespace={server.model}", f"--url={server.url}"
    server.run(chat(kv_transfer_params={"kvorum": {"name": "faq", "ttl_s": "1h"}}))
    kvorum("pin", url, f"--system={saved(SYSTEM, 'faq.txt')}", "--name=faq", "--owner=helpdesk")
    mine, theirs = eventually(lambda: kvorum("pins", model)["pins"], holds=lambda x: len(x) == 2)
    assert (mine["owner"], mine["ends"], mine["models"]) == ("helpdesk", None, [server.model])
    assert theirs["owner"].startswith("request:")
    assert theirs["ends"]
    assert mine["bytes"] == theirs["bytes"] > 0

    assert "--owner" in kvorum("unpin", "faq", model, code=2)["error"]["hint"]
    kvorum("unpin", "faq", model, f"--owner={theirs['owner']}")
    (left,) = kvorum("pins", model)["pins"]
    assert (left["owner"], left["pinned_blocks"]) == ("helpdesk", left["blocks"])
    kvorum("unpin", "faq", model)


@pytest.mark.slow
@on_windows
def test_a_conversation_also_keeps_the_window_of_its_system_prompt(kvorum, server):
    body = chat("An example. " * 30)
    body["messages"] += [{"role": "assistant", "content": "Yes."}, body["messages"][-1]]
    pin = kvorum("pin", f"--url={server.url}", f"--request={saved(body)}", "--with-turns")
    remove_blocks(server, body)
    assert server.run(chat("Other")) == 544
    assert server.run(body) == pin["tokens"] > 900


@pytest.mark.slow
@on_windows
def test_a_text_file_may_lose_its_last_line_break(kvorum, server):
    system = SYSTEM[:502] + ".\n"  # with the template, the line break ends a row
    flags = f"--url={server.url}", f"--system={saved(system, 'System Prompt.txt')}"
    pin = kvorum("pin", *flags)
    assert pin["name"].startswith("system-prompt-")
    assert kvorum("explain", *flags)["tokens_found"] == pin["tokens"]
    remove_blocks(server, chat(system=system))
    assert server.run(chat(system=system.strip())) >= pin["tokens"] == 496
    kvorum("unpin", flags[1])


@pytest.mark.parametrize(("kind", "salt"), [("blocks", None), ("blocks", "a"), ("windows", "a")])
def test_add_hot_and_lookup_use_the_keys_of_the_engine(kvorum, server, shared_cluster, salt):
    body, client = chat(cache_salt=salt), server.engine.side.client
    tokens = frontend.render(body)
    flags = f"--namespace={server.model}", *[f"--cache-salt={salt}"] * bool(salt)
    add = "usage", "add-hot", "terms", *flags, f"--cluster={shared_cluster.cluster_file}"
    ids = f"--token-ids-file={saved(tokens[:256] + [0] * 256, 'terms.json')}"
    assert kvorum(*add, ids)["tokens"] == 512
    assert kvorum(*add, ids, "--adapter=tuned", code=2)["error"]["field"] == "--adapter"
    server.run(body)
    cached = server.run(body)
    flush(client)
    assert billed(shared_cluster, client.namespace)[1:3] == (cached, 256)
    found = kvorum("lookup", *flags, f"--token-ids-file={saved(tokens, 'ids.json')}")
    assert found["tokens_found"] == cached
    assert found["stored_bytes"]


@on_windows
def test_token_ids_are_refused_where_they_would_make_nothing_free(server, shared_cluster):
    scope = {"tenant": "default", "namespace": server.engine.side.client.namespace}
    with pytest.raises(InvalidArgumentError, match="add-hot"):
        with_admin(
            shared_cluster.endpoints,
            admin_token(shared_cluster),
            lambda admin: admin.billing.add_hot_prefix("terms", range(2_048), **scope),
        )


@on_blocks
def test_pins_lists_every_interface_and_each_unpin_ends_only_its_own(kvorum, server):
    model, body = f"--namespace={server.model}", chat()
    server.run(body)
    ids = model, f"--token-ids-file={saved(frontend.render(body)[:512], 'ids.json')}"
    kvorum("edges", "pin", *ids)
    kvorum("pin", *ids, "--name=faq", "--store=helpdesk")
    listed = {pin["owner"]: pin for pin in kvorum("pins")["pins"] if server.model in pin["models"]}
    assert {x: pin["store"] for x, pin in listed.items()} == {
        "client": "prompts",
        "operator": "helpdesk",
    }
    kvorum("pins", model, "--store=mistyped", code=3)
    kvorum("unpin", listed["client"]["name"], model)
    kvorum("edges", "pin", "--remove", *ids, code=3)
    (left,) = kvorum("pins", model)["pins"]
    assert left["pinned_blocks"] == left["blocks"]
    kvorum("unpin", "faq", model)


@pytest.mark.slow
def test_text_and_token_ids(kvorum, server):
    model, tokens = f"--namespace={server.model}", saved(list(SYSTEM.encode()), "ids.json")
    ids = model, f"--token-ids-file={tokens}", "--cache-salt=a"
    assert "--url" in kvorum("pin", *ids, code=3)["error"]["message"]
    text = f"--url={server.url}", f"--text={saved(SYSTEM + '.', 'text')}", "--cache-salt=a"
    blocks = kvorum("pin", *text)["blocks"]
    assert kvorum("pin", *ids)["blocks"] == blocks
    kvorum("unpin", *text)
    kvorum("unpin", *ids)
    assert kvorum("edges", "pin", *ids)["blocks"] == blocks
    assert kvorum("edges", "pin", "--remove", *ids)["blocks"] == blocks
    kvorum("edges", "pin", "--remove", *ids, code=3)
    assert kvorum("pins", model, as_json=False) == "no pins\n"


@pytest.mark.slow
def test_the_variant_of_the_weights_and_tags_are_in_the_keys(kvorum, server):
    server.engine.side.resume("other weights")
    body = chat(kv_transfer_params={"lmcache.tag.team": "a"})
    server.run(body)
    words = "explain", f"--url={server.url}", f"--request={saved(body)}"
    eventually(lambda: run_quietly(kvorum, words), "the engine reports its variant")
    kvorum(*words[:2], f"--request={saved(chat())}", code=3)


@pytest.mark.slow
@on_blocks
def test_a_prefix_that_only_vllms_own_cache_has_is_stored(kvorum, server, monkeypatch):
    monkeypatch.setattr(server.engine, "serve_cold", server.engine.serve)
    monkeypatch.setattr(pins, "_SAVE_WAIT_S", 0.0)
    server.run(chat(kv_transfer_params={"kvorum": {"save": False}}))
    # A request that does not wait for its lookup ends before it, as with a fast GPU.
    lookups = server.engine.side.lookups
    monkeypatch.setattr(lookups, "poll", partial(poll_if_needed, lookups.poll))
    kvorum("pin", f"--url={server.url}", f"--request={saved(chat())}")


@pytest.mark.slow
@on_blocks
def test_a_prefix_that_the_engine_does_not_save_is_not_pinned(kvorum, server, monkeypatch):
    monkeypatch.setattr(pins, "_SAVE_WAIT_S", 0.0)
    server.engine.side.save_policy.is_enabled = False
    error = kvorum("pin", f"--url={server.url}", f"--request={saved(chat())}", code=1)["error"]
    assert "has only 0 of its" in error["message"]
    assert kvorum("pins", f"--namespace={server.model}") == {"pins": []}


@pytest.mark.slow
@on_blocks
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (chat(system="Be brief."), "too few for a hit"),
        (chat(model="other"), "does not serve the model 'other'"),
        (chat(model="tuned"), "LoRA adapter"),
        (chat(system=[{"type": "image_url", "image_url": {}}]), "images"),
    ],
)
def test_what_cannot_be_pinned_is_refused(kvorum, server, body, expected):
    error = kvorum("pin", f"--url={server.url}", f"--request={saved(body)}", code=2)["error"]
    assert expected in error["message"]


@pytest.mark.slow
@on_windows
@pytest.mark.parametrize("layout", ["", describe_keys(None, "").replace("1", "3")])
def test_an_unknown_layout_is_no_miss(kvorum, server, monkeypatch, layout):
    models = AsyncAdmin.models

    async def with_layout(admin):
        return [replace(one, key_layout=layout) for one in await models(admin)]

    monkeypatch.setattr(AsyncAdmin, "models", with_layout)
    words = "explain", f"--namespace={server.model}", "--tokens=1,2"
    assert "keys" in kvorum(*words, code=2 if layout else 1)["error"]["message"]


@pytest.mark.slow
def test_the_commands_import_neither_vllm_nor_torch():
    modules = ", ".join(f"kvorum.cli.commands.data.{x}" for x in ("pin", "unpin", "explain"))
    check = f"import sys, {modules}; assert not {{'vllm', 'torch'}} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", check], check=True, timeout=60)
