"""Engines that send audit reports without running a model."""

from contextlib import contextmanager

from kvorum.client import Client
from kvorum.client.lowlevel.audit_calls import AuditCalls
from kvorum.core.audit.ledger import Comparison, Opinion, Report
from kvorum.core.errors import KvorumError
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

WRITER = 0xBAD


def report_of(engine, *blocks, name=None, writer=WRITER, **fields):
    """Return a report in which whole audits differ on `blocks`."""
    opinions = tuple(
        Opinion(Comparison.DIFFERS, block, writer, block, 128, 256) for block in blocks
    )
    return Report(engine, name or f"pod-{engine:x}", opinions, **fields)


class Auditor:
    """Blocking `AuditCalls`."""

    def __init__(self, client):
        self.client = client
        self.calls = AuditCalls(client)

    def report_once(self, *args, **fields):
        return self.client.run(self.calls.report(report_of(*args, **fields)))

    def report(self, *args, **fields):
        """Report, and retry while the members elect a leader or exchange their first heartbeats."""

        def attempt():
            try:
                return self.report_once(*args, **fields)
            except KvorumError as error:
                if not error.retryable:
                    raise
                return error

        return eventually(attempt, "a report", holds=lambda result: isinstance(result, tuple))

    def read(self):
        return self.watch(None).result()

    def watch(self, version):
        return self.client.submit(self.calls.watch(version))

    def prefer(self, name):
        """Send the next call to this member first."""
        self.client.run(self.calls._metadata())
        self.calls._members.sort(key=lambda member: member.name != name)
        return self

    def stop_writer(self, writer=WRITER):
        """Have engines 1 and 2 agree that three blocks of a writer are wrong."""
        self.report(1, 11, 12, 13, writer=writer)
        self.report(2, 11, 12, 13, writer=writer)
        return self.report(1, deleted_blocks=48)


@contextmanager
def auditor(cluster, namespace="chat", **options):
    with Client(cluster.endpoints, namespace=namespace, fingerprint=TENSORS, **options) as client:
        client.connect(TIMEOUT_S)
        yield Auditor(client)
