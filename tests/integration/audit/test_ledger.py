"""Audit calls and the operator's view, on a cluster with mutual TLS, two tenants and a host."""

import json
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum.cli import LocalCluster
from kvorum.client import ClientSettings
from kvorum.client.lowlevel import audit_calls
from kvorum.core.audit.ledger import MATCHES_MAX, Ledger
from kvorum.core.errors import InvalidArgumentError, NamespaceNotFoundError, UnauthenticatedError
from kvorum.tools.bench.certificates import Certificates
from tests.integration.cli.commands import SMALL, call
from tests.integration.hosts.fleet import home_of
from tests.integration.operations.observed import http_get
from tests.integration.support.audits import WRITER, Auditor, auditor
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

TOKENS = {tenant: f"the-token-of-{tenant}-in-the-audit-tests" for tenant in ("acme", "other")}
NAME = '<b>gpu-7</b> "[red]" \\ ü'


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("audit") / "pki")


@pytest.fixture(scope="module")
def cluster(certificates):
    settings = replace(SMALL, hosts=1, tenants=TOKENS, node_flags=certificates.flags, drain_s=1)
    with LocalCluster(settings) as cluster:
        yield cluster


@pytest.fixture
def connect(cluster, certificates):
    namespace = secrets.token_hex(4)
    return partial(auditor, cluster, namespace, tls=certificates.tls, token=TOKENS["acme"])


@pytest.fixture
def kvorum(cluster, certificates):
    def run(*args, tenant="acme"):
        flags = certificates.flags | {"token": TOKENS[tenant]}
        given = (f"--{name}={value}" for name, value in flags.items())
        called = call(*args, *given, endpoints=cluster.endpoints)
        assert called.code == 0, called.err
        return called

    return run


def samples(node, name):
    families = text_string_to_metric_families(http_get(f"{node.http_url}/metrics").decode())
    return [sample for family in families for sample in family.samples if sample.name == name]


def test_concurrent_reports_at_different_members_are_all_applied(cluster, connect):
    def report(engine):
        sender = Auditor(engines.client).prefer(cluster.members[engine % 3].name)
        version, ledger = sender.report_once(engine, engine, writer=100 + engine)
        assert engine in [finding.block for finding in ledger.findings]
        return version, ledger

    with connect() as engines, ThreadPoolExecutor(12) as pool:
        assert engines.report(99) == (0, Ledger())
        results = set(pool.map(report, range(1, 49)))
        assert len(results) == len(dict(results)), "one version has one ledger"
        assert len(engines.report(99)[1].findings) == 48


def test_watches_of_a_hosts_client_are_no_load_and_end_at_a_change(connect):
    with connect(settings=ClientSettings(host="host-0")) as engines:
        eventually(lambda: home_of(engines.client) == "host-0")
        waiting = [Auditor(engines.client).watch(0) for _ in range(300)]
        assert engines.report(1) == (0, Ledger())
        for node in engines.client.status():
            assert max(sample.value for sample in samples(node, "kvorum_requests_in_progress")) < 20
        latest = engines.report(1, 11)
        assert {watch.result() for watch in waiting} == {latest}


def test_invalid_reports_and_tokens_are_refused(connect):
    with connect() as engines:
        for engine in (0, -1, 2**24):
            with pytest.raises(InvalidArgumentError):
                engines.report_once(engine)
        engines.client.core.operations.rpc.metadata = ()
        for attempt in (engines.read, partial(engines.report_once, 1)):
            with pytest.raises(UnauthenticatedError):
                attempt()


def test_matches_are_shared_within_a_namespace_and_a_limit(connect, monkeypatch):
    monkeypatch.setattr(audit_calls, "SHARE_S", 30.0)

    def share(engines, matched=(), unknown=()):
        return engines.client.run(engines.calls.share_matches(matched, [WRITER], unknown))

    with connect() as first, connect() as second, connect(token=TOKENS["other"]) as other:
        assert not share(first, range(MATCHES_MAX + 1))
        assert not share(second, unknown=[5])  # the first may be a restart of the writer
        second.report(WRITER)
        eventually(lambda: share(second, unknown=[5, MATCHES_MAX]) == {5})
        assert not share(other, unknown=[5])
        monkeypatch.setattr(audit_calls, "MATCHES_MAX", MATCHES_MAX + 1)
        assert not share(second, unknown=range(MATCHES_MAX + 1))  # the members refuse that
        second.client.core.operations.rpc.metadata = ()
        assert not share(second, unknown=[5])


def test_the_ledger_ends_with_its_namespace(connect, kvorum):
    with connect() as engines:
        version, _ = engines.stop_writer()
        waiting = engines.watch(version)
        kvorum("namespace", "delete", engines.client.namespace, "--yes")
        with pytest.raises(NamespaceNotFoundError):
            waiting.result()
        with connect():
            later, ledger = eventually(
                lambda: engines.watch(version).result(), tolerate=NamespaceNotFoundError
            )
        assert later > version
        assert ledger == Ledger()


def test_a_faulty_writer_is_shown_to_operators_and_its_tenant_only(connect, kvorum):
    with connect() as engines, connect(token=TOKENS["other"]) as other:
        engines.report(WRITER, name=NAME)
        engines.stop_writer()
        assert other.report(1) == other.read() == (0, Ledger())
        namespace, node = engines.client.namespace, engines.client.status()[0]
    assert kvorum("status", "--json", tenant="other").value["audits"] == []
    assert "audit" not in kvorum("status", tenant="other").out
    text = kvorum("status").out
    for part in ("1 engine stopped by audits", f"000bad  {NAME}  faulty writer", "128-383"):
        assert part in text
    page = json.loads(http_get(f"{node.http_url}/status.json"))
    for report in (kvorum("status", "--json").value, page):
        audit = report["audits"][0]
        assert (audit["namespace"], audit["deleted_blocks"]) == (namespace, 48)
        assert [(x["state"], x["writer"], x["readers"]) for x in audit["findings"]] == [
            ("removed", "000bad", ["000001", "000002"])
        ] * 3
    (stopped,) = samples(node, "kvorum_audit_engine_stopped")
    expected = {"cache_namespace": namespace, "engine": "000bad", "engine_name": NAME}
    assert expected.items() <= stopped.labels.items()
