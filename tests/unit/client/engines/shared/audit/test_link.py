"""What an idle engine sends for the audit."""

import asyncio
from collections import Counter

from kvorum.client.engines.shared.audit.link import AuditLink
from kvorum.client.lowlevel.audit_calls import WAIT_S
from kvorum.core.audit.ledger import HEARTBEAT_S, Report
from tests.unit.client.lowlevel.test_audit_calls import FakeClient, at
from tests.unit.client.virtual import timed

HOUR_S = 3_600


class IdleClient(FakeClient):
    """Its members hold each watch for as long as it allows."""

    ReportAudit, WatchAudit = "report", "watch"
    submit = staticmethod(asyncio.create_task)

    async def unary_untracked(self, _name, method, request, _timeout_s):
        self.called.append(method)
        await asyncio.sleep(getattr(request, "wait_ms", 0) / 1000)
        return at(1)


@timed
async def test_an_idle_engine_only_waits_on_a_member_and_shows_that_it_runs():
    client = IdleClient()
    link = AuditLink(client, Report(1, "pod"))
    await asyncio.sleep(1)
    client.called.clear()
    await asyncio.sleep(HOUR_S)
    assert Counter(client.called) == {"watch": HOUR_S / WAIT_S, "report": HOUR_S / HEARTBEAT_S}
    link.close()
