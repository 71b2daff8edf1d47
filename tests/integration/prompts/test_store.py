"""Tables on a real cluster: TTLs on both tiers, atomic updates, outages and tenants."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client.prompts import PromptStore
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    UnauthenticatedError,
    UnavailableError,
)
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

QUOTA = {"quota_bytes": 1 << 20}


@pytest.mark.parametrize("tier", ["strong", "eventual"])
def test_values_expire_on_both_tiers(store, tier):
    table = store.table("t", tier, **QUOTA)
    table.put("kept", b"1")
    table.put("later", b"2", ttl_s=3600)
    table.put("soon", b"3", ttl_s=0.01)
    eventually(lambda: table.put("clock", b"") and table.get("soon") is None, "expiry")
    assert (table.get("kept").value, table.get("later").value) == (b"1", b"2")


@pytest.mark.smoke
def test_concurrent_updates_all_apply(store, other_store):
    tables = [one.table("t", **QUOTA) for one in (store, other_store)] * 5
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda table: table.update("n", lambda old: (old or b"") + b"x"), tables))
    assert tables[0].get("n").value == b"x" * 10


def test_list_returns_the_first_entries(store):
    table = store.table("t", **QUOTA)
    for name in ("b/3", "a", "b/1", "b/2"):
        table.put(name, b"")
    assert [entry.name for entry in table.list("b/", limit=2)] == ["b/1", "b/2"]


def test_a_missing_token_file_fails_at_once(tmp_path):
    with pytest.raises(InvalidArgumentError, match="cannot read the token file"):
        PromptStore("127.0.0.1:1", token=tmp_path / "absent")


def test_best_effort_does_not_hide_invalid_arguments(store):
    with pytest.raises(InvalidArgumentError), store.best_effort():
        store.table("t", **QUOTA).get("")


def test_calls_fail_without_waiting_during_an_outage_and_recover():
    with LocalCluster() as cluster, PromptStore(cluster.endpoints) as store:
        table = store.table("t", **QUOTA)
        store.connect(30)
        table.put("a", b"1")
        for member in cluster.members:
            cluster.pause(member.name)
        with pytest.raises(KvorumError):
            table.get("a")
        with pytest.raises(UnavailableError, match=r"namespace prompts\.t is unavailable"):
            table.get("a")
        for member in cluster.members:
            cluster.resume(member.name)

        def is_readable():
            with store.best_effort():
                return table.get("a").value == b"1"
            return False

        eventually(is_readable, "the cluster is back")


def test_tenants_with_equal_store_names_share_nothing():
    tokens = {"one": "1" * 32, "two": "2" * 32}
    with (
        LocalCluster(LocalSettings(tenants=tokens)) as cluster,
        PromptStore(cluster.endpoints, token=tokens["one"], timeout_s=20) as one,
        PromptStore(cluster.endpoints, token=tokens["two"], timeout_s=20) as two,
    ):
        with (
            PromptStore(cluster.endpoints, token="3" * 32) as x,
            pytest.raises(UnauthenticatedError),
        ):
            x.connect()
        for tier in ("strong", "eventual"):
            one.table(tier, tier, **QUOTA).put("a", b"1")
            assert two.table(tier, tier, **QUOTA).get("a") is None
            assert one.table(tier, tier, **QUOTA).get("a").value == b"1"


def test_only_late_grpc_events_of_closed_clients_are_not_logged(dead_store, caplog):
    async def report(_values):
        for source in ("PollerCompletionQueue._handle_events", "other"):
            context = {"message": source, "exception": RuntimeError("Event loop is closed")}
            asyncio.get_running_loop().call_exception_handler(context)

    dead_store.table("t", **QUOTA).submit(report).result()
    assert [one.getMessage() for one in caplog.records if one.name == "asyncio"] == ["other"]
