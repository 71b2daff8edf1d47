"""Today's nodes start on files written by release 0.1.0, and its JSON keys still exist."""

import asyncio
import json
import tarfile
from pathlib import Path

import aetcd
import pytest

from kvorum.client import NamedValues
from tests.compat import stored_state as state
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.support.settling import eventually

RELEASE = Path(__file__).parent / "v0.1.0"

pytestmark = pytest.mark.slow


@pytest.fixture
def released(tmp_path):
    with tarfile.open(RELEASE / "state.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def assert_everything_is_readable(variant):
    tokens, kv = state.prompt(state.KEPT)
    for tier, codec in state.NAMESPACES:
        with state.connected(variant, tier, codec) as client:
            # An arena starts empty, so eventual blocks can only come from the cold or remote tier.
            fetched = eventually(
                lambda: client.fetch(client.lookup(tokens)),
                f"the {tier} {codec} blocks",
                holds=lambda fetched: fetched.tokens == len(tokens),
            )
            assert fetched.kv.tobytes() == kv.tobytes()
            assert client.lookup(state.prompt(state.DELETED)[0], budget_s=5).tokens == 0
    with state.connected(variant, "strong", "raw") as client:
        for name in state.VALUES:
            assert NamedValues(client).get(name).value == state.value(name)


def missing_keys(before, after, path):
    """List the keys of the shape `before` that `after` lacks or gives another type."""
    if before is None or after is None:
        return []
    if isinstance(before, dict) and isinstance(after, dict):
        return [
            problem
            for key, item in before.items()
            for problem in missing_keys(item, after.get(key, "absent"), f"{path}.{key}")
        ] + [f"{path}.{key}" for key, item in before.items() if item is None and key not in after]
    if isinstance(before, list) and isinstance(after, list):
        return missing_keys(before[0], after[0], path) if before and after else []
    return [] if before == after else [path]


@pytest.mark.smoke
def test_raft_logs_snapshots_payloads_and_cold_segments(released):
    assert list(released.glob("embedded/a/state/**/*.snap"))
    with state.running(released / "embedded", "embedded"):
        assert_everything_is_readable("embedded")


def test_remote_envelopes(released):
    assert not list(released.glob("remote/*/cold"))
    with state.running(released / "remote", "remote"):
        assert_everything_is_readable("remote")


def test_etcd_values(released, tmp_path_factory):
    server = EtcdServer(tmp_path_factory.mktemp("etcd"))

    async def restore():
        await server.start()
        async with aetcd.Client("127.0.0.1", server.port) as client:
            for key, value in json.loads((released / "etcd/etcd.json").read_text()).items():
                await client.put(key.encode(), bytes.fromhex(value))

    try:
        asyncio.run(restore())
        with state.running(released / "etcd", "etcd", server.endpoint):
            assert_everything_is_readable("etcd")
    finally:
        server.close()


def test_histories(released):
    verdict = state.run_json(released / "embedded", "embedded", "check history.jsonl")
    assert verdict["ok"]
    assert verdict["operations"] >= 20


def test_json_keys_of_the_commands(released):
    directory, problems = released / "cli", []
    with state.running(directory, "cli"):
        assert_everything_is_readable("cli")
        for command, before in json.loads((RELEASE / "json_output.json").read_text()).items():
            after = state.shape(state.run_json(directory, "cli", command))
            problems += missing_keys(before, after, command)
    assert problems == []


def test_missing_keys_are_detected():
    before = {"a": [{"b": "number", "c": None, "d": "string"}]}
    after = {"a": [{"d": "number", "new": "string"}]}
    assert missing_keys(before, after, "x") == ["x.a.b", "x.a.d", "x.a.c"]
