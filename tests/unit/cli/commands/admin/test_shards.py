"""`kvorum shards`: its output and its requests to the cluster."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.cli.commands.admin import shards
from kvorum.cli.main import run
from kvorum.client.admin.shards import MoveBatch, Moves, PlannedMove, ShardInfo
from kvorum.core.errors import UnavailableError
from kvorum.tools import connection
from kvorum.tools.errors import ExitCode

TOKEN = ("--admin-token", "secret")
PLAN = [PlannedMove(0, 3, 4_096), PlannedMove(1, 3, 1)]
COPYING = MoveBatch(7, 0, 3, 256, "copy", 2.4)
HALF_WAY = Moves(4_097, 2_000, 0, 61.7, 64 << 20, "kvorum-a-0", (COPYING,))


class FakeAdmin:
    """A fake admin client that records its requests."""

    def __init__(self, *states: Moves | UnavailableError) -> None:
        self.states = list(states)
        self.requested: list[dict[str, Any]] = []

    async def __aenter__(self) -> SimpleNamespace:
        return SimpleNamespace(shards=self)

    async def __aexit__(self, *_: object) -> None:
        pass

    async def infos(self) -> list[ShardInfo]:
        return [ShardInfo(0, 16_384, ("k-a-0", "k-b-0")), ShardInfo(1, 0, ("k-a-1",))]

    async def rebalance(self, **requested: Any) -> list[PlannedMove]:
        self.requested.append(requested)
        return PLAN

    async def moves(self) -> Moves:
        state = self.states.pop(0)
        if isinstance(state, UnavailableError):
            raise state
        return state

    async def retire(self, shard: int) -> tuple[str, ...]:
        return ("k-a-1",) if shard == 1 else ()

    async def cancel(self, batches: tuple[int, ...]) -> int:
        self.requested.append({"cancel": tuple(batches)})
        return 1


@pytest.fixture
def called(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    def call(cluster: FakeAdmin, *args: str, code: int = ExitCode.OK) -> str:
        monkeypatch.setattr(connection, "AsyncAdmin", lambda *_, **__: cluster)
        monkeypatch.setattr(shards, "POLL_S", 0.0)
        assert run(["shards", *args]) == code
        return capsys.readouterr().out

    return call


def finished_moves(cancelled: int = 0) -> Moves:
    done = MoveBatch(7, 0, 3, 4_097, "done", 1.0)
    return Moves(4_097, 4_097 - cancelled, cancelled, 0.0, 64 << 20, "", (done,))


def test_list_includes_shards_without_slots(called: Any) -> None:
    lines = called(FakeAdmin(), "list").splitlines()
    assert [line.split()[:3] for line in lines[1:]] == [
        ["0", "16384", "100.0%"],
        ["1", "0", "0.0%"],
    ]


def test_add_and_remove_request_a_rebalance_and_print_its_plan(called: Any) -> None:
    cluster = FakeAdmin()
    flags = ("--weight", "3=2", "--throttle", "1MiB", *TOKEN)
    text = called(cluster, "add", "3", *flags)
    assert "shard 0 -> 3: 4096 slots\nshard 1 -> 3: 1 slot\n" in text
    requested = {"weights": {3: 2}, "bytes_per_s": 1 << 20, "dry_run": False}
    assert cluster.requested == [{"add": (3,), "remove": (), **requested}]
    value = json.loads(called(cluster, "remove", "3", "--dry-run", "--json", *TOKEN))
    assert value["moves"][1] == {"source": 1, "target": 3, "slots": 1}
    assert cluster.requested[1]["dry_run"]


def test_wait_reports_the_result_of_the_migration(called: Any) -> None:
    """Goal: a brief outage does not end the wait."""
    cluster = FakeAdmin(HALF_WAY, UnavailableError("no leader"), finished_moves())
    assert "4097 of 4097 slots moved" in called(cluster, "rebalance", "--wait", *TOKEN)
    assert cluster.states == []
    cancelled_run = FakeAdmin(finished_moves(cancelled=97))
    text = called(cancelled_run, "rebalance", "--wait", *TOKEN, code=ExitCode.FAILURE)
    assert "4000 of 4097 slots moved, 97 cancelled" in text


def test_status_shows_progress_active_batches_and_time_left(called: Any) -> None:
    text = called(FakeAdmin(HALF_WAY), "status", *TOKEN)
    assert "2000 of 4097 slots moved, time left: 62 s, at most 64.0 MiB per second" in text
    assert "driver: kvorum-a-0\nbatch 7: shard 0 -> 3, 256 slots, copy for 2 s\n" in text
    value = json.loads(called(FakeAdmin(HALF_WAY), "status", "--json", *TOKEN))
    assert (value["moved"], value["eta_s"], value["batches"][0]["step"]) == (2_000, 61.7, "copy")


def test_an_unknown_batch_or_shard_is_not_confirmed(called: Any) -> None:
    called(FakeAdmin(), "cancel", "7", "99", *TOKEN, code=ExitCode.NOT_FOUND)
    called(FakeAdmin(), "retire", "1", "9", *TOKEN, code=ExitCode.NOT_FOUND)
    assert called(FakeAdmin(), "retire", "1", *TOKEN) == "shard 1 retired: k-a-1\n"


def test_cancel_sends_the_batch_numbers(called: Any) -> None:
    cluster = FakeAdmin()
    assert called(cluster, "cancel", "7", *TOKEN) == "1 batch cancelled\n"
    assert cluster.requested == [{"cancel": (7,)}]


def test_malformed_weight_is_a_usage_error(called: Any) -> None:
    called(FakeAdmin(), "rebalance", "--weight", "3", *TOKEN, code=ExitCode.USAGE)


def test_wait_gives_up_when_the_cluster_stays_unavailable(
    called: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "SILENCE_S", 0.05)
    silent = FakeAdmin(HALF_WAY, *[UnavailableError("no response")] * 100_000)
    called(silent, "status", "--wait", *TOKEN, code=ExitCode.UNAVAILABLE)
    assert silent.states, "it gave up by itself"
