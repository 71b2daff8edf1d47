"""Audit ledgers through lost members, restarts and upgrades, each on a cluster of its own."""

import time
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster
from kvorum.client.lowlevel import audit_calls
from kvorum.core.errors import KvorumError, UnavailableError
from tests.integration.billing.test_durability import FREQUENT_SNAPSHOTS
from tests.integration.cli.commands import SMALL
from tests.integration.strong.test_on_etcd import etcd  # noqa: F401  # a fixture
from tests.integration.support.audits import Auditor, auditor
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_calls_fail_over_and_reads_need_no_quorum(monkeypatch):
    monkeypatch.setattr(audit_calls, "WAIT_S", 60.0)
    with LocalCluster(SMALL) as cluster, auditor(cluster) as reporter:
        first, second, last = (member.name for member in cluster.members)
        version, _ = reporter.report(1, 11)
        waiting = Auditor(reporter.client).prefer(first).watch(version)
        reporter.prefer(first).report(1)
        cluster.shut_down([first])
        assert cluster.process(first).returncode == 0
        assert not waiting.done()
        latest = reporter.prefer(first).report(2, 12)
        assert waiting.result() == latest
        latest = reporter.prefer(last).report(2)
        cluster.kill(second)
        with pytest.raises(KvorumError) as raised:
            reporter.report_once(3, 13)
        assert raised.value.retryable
        assert Auditor(reporter.client).prefer(first).read() == latest
        cluster.kill(last)
        with pytest.raises(UnavailableError):
            reporter.read()


@pytest.mark.parametrize("backend", ["embedded", "etcd"])
def test_the_ledger_and_the_names_survive_a_restart_of_all_nodes(backend, request, tmp_path):
    settings = replace(SMALL, directory=tmp_path / "cluster")
    if backend == "etcd":
        flags = {"consensus": "etcd", "etcd-endpoints": request.getfixturevalue("etcd").endpoint}
        settings = replace(settings, node_flags=flags)
    else:
        wrap = lambda _, command: [command[0], "-c", FREQUENT_SNAPSHOTS, *command[3:]]  # noqa: E731
        settings = replace(settings, wrap=wrap)
    with LocalCluster(settings) as cluster:
        with auditor(cluster) as engines:
            engines.report(7, name="departed")
            before = engines.stop_writer()
            for engine in range(20, 28):  # snapshots replace the entries above
                engines.report(engine)
        if backend == "embedded":
            eventually(lambda: list(cluster.directory.glob("**/control/**/*snap*")), "a snapshot")
        processes = [cluster.process(member.name) for member in cluster.members]
        for process in processes:
            process.kill()
        for process in processes:
            process.start()
        for process in processes:
            process.wait_ready(time.monotonic() + 60)
        with auditor(cluster) as engines:
            assert engines.read() == before
            version, ledger = engines.report(3, 14, writer=7)
        assert version > before[0]
        assert "departed" in [record.name for record in ledger.engines]
