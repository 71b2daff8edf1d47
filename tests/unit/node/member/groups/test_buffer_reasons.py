"""The reasons that a member keeps are valid, bounded, and end without further reports."""

import pytest

from kvorum.core.audit.ledger import ACTIVE_S
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.rpc.proto_conversion import check_report
from kvorum.node.member.groups.buffer_reasons import REASONS_MAX, BufferReasons
from kvorum.v1.usage_pb2 import ReportUsageRequest


def report(engine, reason):
    engine = {"id": engine, "buffer_reason": reason}
    return ReportUsageRequest(namespace="n", reporter=bytes(16), sequence=1, engine=engine)


def never(*_):
    return False


def test_a_later_report_to_another_member_ends_a_reason():
    reasons = BufferReasons()
    reasons.record("red", report(1, "why"), 0)
    assert reasons.find("red", "n", 1, 0, lambda _, __, sequence: sequence <= 1) == "why"
    assert not reasons.find("red", "n", 1, 0, lambda _, __, sequence: sequence <= 2)


def test_a_reason_belongs_to_its_tenant_and_expires():
    reasons = BufferReasons()
    reasons.record("red", report(1, "why"), 0)
    reasons.record("blue", report(1, ""), 0)
    assert [reasons.find(tenant, "n", 1, 0, never) for tenant in ("red", "blue")] == ["why", ""]
    assert not reasons.find("red", "n", 1, ACTIVE_S * 1000 + 1, never)


def test_the_least_recent_reason_makes_room():
    reasons = BufferReasons()
    for engine in (*range(REASONS_MAX), 0, REASONS_MAX):
        reasons.record("red", report(engine, "why"), 0)
    assert [reasons.find("red", "n", engine, 0, never) for engine in range(3)] == ["why", "", "why"]


@pytest.mark.parametrize("reason", ["x" * 257, "\x1b[2J", "a\nb"])
def test_a_long_or_unprintable_reason_is_refused(reason):
    check_report(report(1, "x" * 256))
    with pytest.raises(InvalidArgumentError, match="buffer_reason"):
        check_report(report(1, reason))
