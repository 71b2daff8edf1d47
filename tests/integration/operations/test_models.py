"""What operators see of models: after a restart, and when their engines are not served."""

import json
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client.lowlevel import audit_calls
from tests.integration.operations.observed import http_get
from tests.integration.support.settling import eventually
from tests.integration.support.supply import status_json
from tests.integration.support.usage import admin_token, flush
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fleets import engines
from tests.integration.vllm.time_limits import long_time_limits  # noqa: F401  # a fixture

pytestmark = pytest.mark.slow

SINGLE = LocalSettings(zones=1, hosts=1, memory_bytes=32 << 20)
PROMPT = tokens(513, "models")


def kvorum(cluster, *arguments):
    return run([*arguments, "--endpoints", cluster.endpoints[0]])


def test_totals_outlast_a_restart_and_health_needs_a_host(capsys):
    with (
        LocalCluster(SINGLE) as cluster,
        engines("blocks", cluster.endpoints, "m") as start,
    ):
        engine = start()
        assert [engine.serve_cold(PROMPT) for _ in range(2)] == [0, 512]
        flush(engine.side.client)
        status = status_json(cluster, capsys)
        (before,) = status["models"]
        assert (before["total"]["supplied_tokens"], before["total"]["doubling_gain"]) == (512, 0)

        url = status["nodes"][0]["http_url"]
        assert json.loads(http_get(f"{url}/status.json"))["models"][0]["total"] == before["total"]
        series = [
            line for line in http_get(f"{url}/metrics").decode().splitlines() if 'model="m"' in line
        ]
        assert [line.split()[-1] for line in series if 'entry="memory"' in line] == ["512.0"]

        assert kvorum(cluster, "status", "--check") == 0
        text = capsys.readouterr().out
        assert not [word for word in ("zone", "shard", "epoch") if word in text]

        cluster.kill("host-0")
        cluster.kill(cluster.members[0].name)
        cluster.restart(cluster.members[0].name)
        after = eventually(
            lambda: status_json(cluster, capsys),
            holds=lambda now: len(now["problems"]) == 1 and now["models"],
        )
        assert after["models"][0]["total"] == before["total"]
        assert after["problems"] == ["no host node serves"]
        assert kvorum(cluster, "status", "--check") == 1


def test_health_names_the_engines_whose_token_is_refused(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(audit_calls, "WAIT_S", 0.5)
    with LocalCluster(replace(SINGLE, hosts=0)) as cluster:
        monkeypatch.setenv("KVORUM_ADMIN_TOKEN", admin_token(cluster))
        token_file = tmp_path / "team.token"
        assert kvorum(cluster, "tenant", "add", "team", "--output", str(token_file)) == 0
        options = {"token_file": str(token_file), "host": None}
        with engines("blocks", cluster.endpoints, "coder", **options) as start:
            engine = start()
            engine.serve_cold(PROMPT)
            eventually(
                lambda: any(x["engines"]["serving"] for x in status_json(cluster, capsys)["models"])
            )
            rotation = "team", "--overlap", "0", "--output", str(tmp_path / "new.token")
            assert kvorum(cluster, "tenant", "rotate", *rotation) == 0
            problems = eventually(lambda: status_json(cluster, capsys)["problems"])
            assert "refuse the token of 1 of 1 engines of coder" in problems[0]


def test_a_served_name_of_two_namespaces_is_refused(capsys):
    with LocalCluster(SINGLE) as cluster:
        with engines("blocks", cluster.endpoints, "coder") as start:
            for name in ("first", "second"):
                flush(start(namespace=name).side.client)
        assert kvorum(cluster, "namespace", "delete", "coder", "--yes") == 2
        assert "2 namespaces serve 'coder'" in capsys.readouterr().err
        assert kvorum(cluster, "namespace", "delete", "first", "--yes") == 0
        assert kvorum(cluster, "namespace", "delete", "coder", "--yes") == 0
        assert "deleted second" in capsys.readouterr().out
