"""Stamps and removals on host nodes with drives, without an engine."""

from contextlib import closing
from unittest import mock

import pytest

from kvorum.client.engines.shared.audit.evidence import Evidence, Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks, Placed
from kvorum.client.engines.shared.audit.link import AuditLink
from kvorum.client.lowlevel.audit_calls import AuditCalls
from kvorum.client.ops.calls import writing_as
from kvorum.core.audit.ledger import Ledger, Report
from kvorum.core.audit.stamps import Stamp
from kvorum.core.errors import UnavailableError
from tests.integration.hosts.fleet import (
    MIB,
    holders,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WRITER = 0xABCDEF
BLOCKS = 20


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    directory = tmp_path_factory.mktemp("fleet")
    with new_fleet(directory, zones=1, hosts=2, disk_bytes=128 * MIB) as running:
        yield running


def wait_held(client, prompt, expected):
    eventually(lambda: holders(client, prompt), holds=lambda found: found == expected)


def test_a_copy_on_a_drive_names_its_writer_and_stays_removed(fleet):
    prompt, wrong = prompt_of(BLOCKS, 1), Part(384, 512, WRITER)
    with (
        fleet.engines(0, 1) as (own, other),
        closing(AuditLink(own, Report(1, "first"))) as first,
        closing(AuditLink(own, Report(2, "second"))) as second,
    ):
        with writing_as(Stamp(WRITER, 0).writer):
            store(own, prompt)
        wait_found(other, prompt)
        assert is_restored(other, prompt)
        fleet.wait_for_disk(1)
        fleet.cluster.restart("host-1")
        wait_held(other, prompt, ["host-1"] * BLOCKS)
        hit = other.lookup(prompt.tokens, budget_s=TIMEOUT_S)
        starts, ends = range(0, hit.tokens, 128), range(128, hit.tokens + 1, 128)
        blocks = HitBlocks.of(Placed(hit.blocks, starts, ends, [True] * BLOCKS), 0)
        assert blocks.writers.tolist() == [WRITER] * BLOCKS

        fleet.cluster.kill("host-1")
        for engine, link in enumerate((first, second), 1):
            link.report(Evidence(engine).record_whole(blocks, [wrong], wrong), blocks)
        wait_held(own, prompt, ["host-0"] * 3)
        fleet.cluster.restart("host-1")
        wait_held(other, prompt, ["host-1"] * 3)
        (shown,) = eventually(
            lambda: fleet.json("status")["audits"], holds=lambda found: found[0]["deleted_blocks"]
        )
        assert [(x["state"], x["writer"]) for x in shown["findings"]] == [("removed", "abcdef")]


@pytest.mark.parametrize("error", [UnavailableError("down"), RuntimeError("a bug")])
def test_a_link_has_no_ledger_until_the_members_respond(fleet, monkeypatch, error):
    for call in ("watch", "report"):
        monkeypatch.setattr(AuditCalls, call, mock.AsyncMock(side_effect=error))
    with fleet.engines(0) as (client,), closing(AuditLink(client, Report(1, "first"))) as link:
        with pytest.raises(UnavailableError, match="which blocks audits have removed"):
            link.known_ledger()
        monkeypatch.undo()
        eventually(lambda: link._has_ledger.is_set() and not link.is_cut_off)
        assert link.known_ledger() == Ledger()
