"""Commands that remove data or access, on real nodes with TLS of which some do not respond."""

import json
from datetime import UTC, datetime

import pytest

from kvorum.cli.main import run
from kvorum.client import NamespacePolicy
from kvorum.tools.files.block_format import FINGERPRINT
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import is_restored, new_fleet, prompt_of
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HOUR = NamespacePolicy(locality="host", host_lease_s=3_600)
PROMPT = prompt_of(2, 0)


@pytest.fixture
def fleet(tmp_path):
    with new_fleet(tmp_path, hosts=2) as fleet:
        yield fleet


@pytest.fixture
def kvorum(fleet, capsys):
    def call(*words, timeout="5s"):
        flags = [f"--tls-{name}={path}" for name, path in fleet.tls_files.items()]
        flags += [f"--endpoints={','.join(fleet.cluster.endpoints)}", f"--timeout={timeout}"]
        is_operator = words[0] in ("tenant", "token")
        cluster_flag = f"--cluster={fleet.cluster.cluster_file}"
        flags.append(cluster_flag if is_operator else f"--token={TOKENS['alpha']}")
        code = run([*words, *flags, "--json"])
        return code, json.loads(capsys.readouterr().out.splitlines()[-1])

    return call


def minutes_left(result):
    code, value = result
    assert code == 4, value
    ends = {node["name"]: node["lease_ends"] for node in value["error"]["nodes"]}
    now = datetime.now(UTC)
    return {
        name: end and (datetime.fromisoformat(end) - now).total_seconds() / 60
        for name, end in ends.items()
    }


def test_a_silent_host_keeps_the_lease_that_it_knows(fleet, kvorum):
    with (
        fleet.engines(0, namespace="long", policy=HOUR) as (lasting,),
        fleet.engines(0, namespace="brief") as (brief,),
    ):
        assert lasting.store(PROMPT.tokens, PROMPT.kv)
        assert brief.store(PROMPT.tokens, PROMPT.kv)
        fleet.cluster.pause("host-0")
        about_an_hour = {"host-0": pytest.approx(58, abs=3)}
        shortened = kvorum("namespace", "update", "long", "--host-lease", "10s")
        assert minutes_left(shortened) == about_an_hour
        assert minutes_left(kvorum("namespace", "delete", "long", "--yes")) == about_an_hour
        assert minutes_left(kvorum("tenant", "rotate", "alpha", "--finish")) == about_an_hour

        code, value = kvorum("namespace", "invalidate", "brief", timeout="20s")
        assert (code, value["behind"]) == (0, ["host-0"])
        fleet.cluster.resume("host-0")
        assert not is_restored(brief, PROMPT)
        eventually(lambda: kvorum("namespace", "delete", "long", "--yes")[0] == 3)
        assert not is_restored(lasting, PROMPT)


def test_a_silent_member_fails_the_removal_of_a_namespace_and_of_a_value(fleet, kvorum, tmp_path):
    (tmp_path / "value").write_text("private")
    policy = NamespacePolicy(locality="spread", replicas=3)
    with fleet.client(namespace="values", fingerprint=FINGERPRINT, policy=policy):
        pass
    assert kvorum("named", "put", "a", str(tmp_path / "value"), "--namespace=values")[0] == 0
    assert kvorum("named", "delete", "a", "--namespace=values")[0] == 0
    assert kvorum("named", "put", "b", str(tmp_path / "value"), "--namespace=values")[0] == 0
    silent = fleet.cluster.members[2].name
    fleet.cluster.kill(silent)

    def unconfirmed(*words):
        result = eventually(lambda: kvorum(*words), holds=lambda one: "nodes" in one[1]["error"])
        return minutes_left(result)

    assert unconfirmed("named", "delete", "b", "--namespace=values") == {silent: None}
    assert unconfirmed("namespace", "delete", "values", "--yes") == {silent: None}
    fleet.cluster.restart(silent)
    eventually(lambda: kvorum("namespace", "delete", "values", "--yes")[0] == 3)
