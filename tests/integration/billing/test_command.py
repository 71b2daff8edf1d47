"""`kvorum usage`, for the open tenant and for separate tenants."""

import csv
import json
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Tls
from kvorum.tools.errors import ExitCode
from tests.integration.billing.test_metering import PROMPT, find, opened
from tests.integration.cli.commands import SMALL
from tests.integration.operations.guide import Shell, sections
from tests.integration.support.usage import admin_token, report

pytestmark = pytest.mark.slow

FULL = [{"tokens": 2048}]


@pytest.mark.smoke
def test_2048_tokens_cost_exactly_793_6(cluster, kvorum, namespace):
    with opened(cluster, namespace) as client:
        client.fetch(find(client))
    value = kvorum("usage", "--namespace", namespace, "--json").value
    total = {
        "requests": 1,
        "cached_tokens": 2048,
        "free_tokens": 0,
        "list_cost": "2048",
        "cost": "793.6",
    }
    day = value["usage"][0]["day"]
    row = {"day": day, "tenant": "default", "namespace": namespace, **total}
    assert value == {"usage": [row], "total": total}
    text = kvorum("usage", "--namespace", namespace, "--since", day, "--until", day).out
    assert text.splitlines()[-1].split() == ["total", "1", "2048", "0", "2048", "793.6"]
    for flags in (("--since", "2999-01-01"), ("--until", "2000-01-01")):
        assert kvorum("usage", *flags).out == "no usage\n"


def test_csv_cells_are_not_formulas(cluster, kvorum):
    report(cluster.endpoints[0], "-a1-b1", FULL)
    (row,) = csv.DictReader(kvorum("usage", "--namespace=-a1-b1", "--csv").out.splitlines())
    assert (row["namespace"], row["cost"]) == ("'-a1-b1", "793.6")


def test_a_new_price_applies_to_later_usage_only(cluster, kvorum, namespace):
    scope = ("--tenant", "default", "--namespace", namespace, f"--cluster={cluster.cluster_file}")
    report(cluster.endpoints[0], namespace, FULL)
    assert kvorum("usage", "set-price", "$2.50/1M", "--base-discount=60%", *scope).code == 0
    assert kvorum("usage", "prices", "--json").value["prices"][1] == {
        "tenant": "default",
        "namespace": namespace,
        "list_price": "0.0000025",
        "base_tokens": 1024,
        "base_discount": "0.6",
        "step_tokens": 128,
        "step_discount": "0.05",
        "steps_end_tokens": 2048,
    }
    report(cluster.endpoints[1], namespace, FULL)
    assert kvorum("usage", "remove-price", *scope).code == 0
    assert kvorum("usage", "remove-price", *scope).code == ExitCode.NOT_FOUND
    total = kvorum("usage", "--namespace", namespace, "--json").value["total"]
    assert (total["list_cost"], total["cost"]) == ("2048.00512", "793.601472")


def test_the_hot_pool_respects_the_cache_salt(cluster, kvorum, namespace, tmp_path):
    scope = ("law", "--namespace", namespace, f"--cluster={cluster.cluster_file}")
    (tmp_path / "ids.json").write_text(json.dumps(PROMPT.tokens[:1024]))
    add = ("usage", "add-hot", *scope, f"--token-file={tmp_path / 'ids.json'}")
    assert kvorum(*add, "--json").value["error"]["code"] == "NAMESPACE_NOT_FOUND"
    with opened(cluster, namespace, zone="a") as client:
        assert client.store(PROMPT.tokens, PROMPT.kv, extras="s")
        assert kvorum(*add, "--cache-salt=s").out == "1024 tokens of law are free\n"
        client.fetch(find(client))
        client.fetch(client.lookup(PROMPT.tokens, extras="s", budget_s=20))
    total = kvorum("usage", "--namespace", namespace, "--json").value["total"]
    assert (total["free_tokens"], total["cost"]) == (1024, "1075.2")
    assert kvorum("usage", "add-hot", *scope, "--tokens=1,2").code == ExitCode.USAGE
    assert namespace in kvorum("usage", "hot-pool").out
    assert kvorum("usage", "remove-hot", *scope).code == 0
    assert kvorum("usage", "hot-pool").out == "the hot pool is empty\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ("--csv", "--json"),
        ("--since", "yesterday"),
        ("--since", "2026-02-01", "--until", "2026-01-01"),
        ("set-price", "NaN"),
        ("set-price", "1", "--tenant", "missing"),
        ("set-price", "1", "--namespace", "without-tenant"),
        ("add-hot", "law", "--namespace", "n"),
    ],
)
def test_invalid_arguments_are_usage_errors(cluster, kvorum, arguments):
    assert kvorum("usage", *arguments, f"--cluster={cluster.cluster_file}").code == ExitCode.USAGE


def test_internal_readers_are_not_billed(kvorum, tmp_path):
    before = kvorum("usage", "--json").value
    assert kvorum("put", "-", "--name", "file", stdin=b"x" * 100_000).code == 0
    assert kvorum("get", "file", "-o", str(tmp_path / "file")).code == 0
    assert kvorum("selftest").code == 0
    assert kvorum("usage", "--json").value == before


def test_tenants_see_only_their_own_usage_and_cannot_change_settings(here, monkeypatch):
    tokens = {"alpha": "a" * 32, "beta": "b" * 32}
    with LocalCluster(replace(SMALL, zones=1, tenants=tokens)) as cluster:
        monkeypatch.setenv("KVORUM_ENDPOINTS", cluster.endpoints[0])
        admin, alpha = f"--admin-token={admin_token(cluster)}", f"--token={tokens['alpha']}"
        opened(cluster, "chat", token=tokens["beta"]).close()
        hot = (
            "add-hot",
            "law",
            "--tenant=beta",
            "--namespace=chat",
            "--tokens=" + "1," * 15 + "1",
        )
        for change in (("set-price", "2"), ("set-price", "3", "--tenant=beta"), hot):
            denied = here("usage", *change, f"--admin-token={tokens['beta']}", "--json")
            assert denied.value["error"]["code"] == "PERMISSION_DENIED"
            assert here("usage", *change, admin).code == 0
        for token in tokens.values():  # equal ids of different tenants are different reporters
            report(cluster.endpoints[0], "chat", FULL, token=token, reporter=bytes(16))
        with monkeypatch.context() as environment:  # the flag takes precedence
            environment.setenv("KVORUM_CLUSTER", str(cluster.cluster_file))
            rows = here("usage", alpha, "--json").value["usage"]
            assert [row["tenant"] for row in rows] == ["alpha"]

        def costs(*flags):
            rows = here("usage", *flags, "--json").value["usage"]
            return {row["tenant"]: row["cost"] for row in rows}

        assert costs(admin) == {"alpha": "1587.2", "beta": "2380.8"}
        assert costs(alpha) == costs(admin, "--tenant=alpha") == {"alpha": "1587.2"}
        denied = here("usage", alpha, "--tenant=beta", "--json")
        assert denied.value["error"]["code"] == "PERMISSION_DENIED"
        assert here("usage", "--json").value["error"]["code"] == "UNAUTHENTICATED"
        for listing in ("prices", "hot-pool"):
            assert "beta" not in here("usage", listing, alpha).out
            assert "beta" in here("usage", listing, admin).out


@pytest.mark.release
def test_the_guides_commands_work_with_tls(tmp_path):
    guide = (Path(__file__).parents[3] / "docs/guides/billing.md").read_text(encoding="utf-8")
    prices, hot_pool = (
        block.splitlines() for block in re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)
    )
    (tmp_path / "terms.json").write_text(json.dumps(PROMPT.tokens[:1024]))
    with closing(Shell(tmp_path)) as shell:
        shell.run(sections()["Deploy"])
        files = {"ca": "ca.pem", "cert": "clients/admin.pem", "key": "clients/admin.key"}
        tls = Tls.from_files(**{name: tmp_path / "prod" / file for name, file in files.items()})
        cluster = SimpleNamespace(endpoints=shell.address(7411))
        token = tmp_path / "prod/tenants/alpha.token"
        with opened(cluster, "chat", tls=tls, token=token) as client:
            shell.run("\n".join([*prices, *hot_pool[:-1]]))
            client.fetch(find(client))
        shell.run(hot_pool[-1])
        assert ",alpha,chat,1,2048,1024,0.00512,0.000704" in shell.run("kvorum usage --csv")
