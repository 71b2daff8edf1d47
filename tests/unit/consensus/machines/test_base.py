"""The base of all machines: commands, sessions, the log's clock, and halting."""

from __future__ import annotations

import pytest

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.machines.command import (
    COMMAND_BYTES_MAX,
    DEADLINE_MS_MAX,
    NO_DEADLINE,
    STEP_MS_MAX,
    Kind,
    Outcome,
    Proposal,
    Stamper,
    check_command,
    restamped,
)
from kvorum.consensus.machines.sessions import SEQUENCES_MAX, SESSION_MS
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core.errors import InternalError, InvalidArgumentError, TooLargeError
from tests.unit.consensus.machines.proposing import CLIENT, Log, block, restored


@pytest.fixture
def log() -> Log:
    log = Log(ShardMachine())
    log.own()
    return log


def opened(log: Log, client: bytes = CLIENT) -> Log:
    deadline_ms = log.machine.clock_ms + 1_000
    result = log.run(Kind.OPEN_SESSION, client=client, deadline_ms=deadline_ms)
    assert result.outcome is Outcome.OK
    return log


# ---------------------------------------------------------------- commands


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\1",
        Proposal().command(Kind.TICK)[:-1],
        Proposal().command(Kind.TICK) + b"x",
        Proposal().command(Kind.TICK, b"x"),
        Proposal().command(Kind.COMMIT, b"x"),
        Proposal().command(Kind.COMMIT),
        Proposal().command(Kind.JOIN_NODE, b""),  # of another machine
        Proposal(client=CLIENT, sequence=1, lowest=2).command(Kind.TICK),
        Proposal(client=CLIENT, sequence=0).command(Kind.TICK),
        Proposal().command(Kind.OPEN_SESSION),
        Proposal(client=CLIENT).command(Kind.OPEN_SESSION),  # without a deadline
        Proposal().command(Kind.TICK) + bytes(COMMAND_BYTES_MAX),
    ],
)
def test_malformed_command_returns_an_outcome_and_changes_nothing(log: Log, command: bytes) -> None:
    def state() -> list[bytes]:
        return list(log.machine.snapshot())[2:-1]  # without the index, and the digest over it

    before = state()
    assert log.apply(command).outcome is Outcome.MALFORMED
    assert state() == before


@pytest.mark.parametrize(("at", "value"), [(0, 2), (0, 0), (0, 255), (1, 0), (1, 4), (1, 255)])
def test_a_command_of_a_later_version_or_kind_halts_the_replica(
    log: Log, at: int, value: int
) -> None:
    command = bytearray(Proposal().command(Kind.TICK))
    command[at] = value
    before = log.machine.digest()
    with pytest.raises(UnknownCommandError):
        log.apply(bytes(command))
    assert log.machine.digest() == before
    with pytest.raises(InvalidArgumentError, match="invalid command"):
        check_command(bytes(command))


def test_one_byte_command_of_a_later_version_halts(log: Log) -> None:
    with pytest.raises(UnknownCommandError):
        log.apply(b"\2")


def test_reapplying_an_index_is_an_internal_error(log: Log) -> None:
    with pytest.raises(InternalError, match="out of order"):
        log.machine.apply(log.machine.applied, Proposal().command(Kind.TICK))
    log.apply(Proposal().command(Kind.TICK), gap=10)  # the engine has entries of its own


def test_invalid_command_fails_to_encode() -> None:
    with pytest.raises(TooLargeError, match="262144 bytes"):
        Proposal().command(Kind.COMMIT, bytes(COMMAND_BYTES_MAX))
    with pytest.raises(InvalidArgumentError, match="16 bytes"):
        Proposal(client=b"short").command(Kind.TICK)
    with pytest.raises(InvalidArgumentError, match="out of range"):
        Proposal(sequence=-1).command(Kind.TICK)


# ---------------------------------------------------------------- the clock


def test_clock_is_monotonic_and_advances_at_most_one_step(log: Log) -> None:
    log.tick(500)
    log.tick(400)
    assert log.machine.clock_ms == 500
    log.tick(2**63)
    assert log.machine.clock_ms == 500 + STEP_MS_MAX


def test_a_command_takes_effect_until_its_deadline_and_not_after(log: Log) -> None:
    assert log.commit(block(1), deadline_ms=1_000, stamp_ms=1_000)[0].outcome is Outcome.OK
    late = log.commit_result([block(2)], deadline_ms=1_000, stamp_ms=1_001)
    assert late.outcome is Outcome.LATE
    assert len(log.machine.manifests) == 1  # type: ignore[attr-defined]


def test_delayed_command_is_late_by_the_log_clock(log: Log) -> None:
    log.tick(5_000)
    assert log.commit_result([block()], deadline_ms=4_999, stamp_ms=10).outcome is Outcome.LATE


def test_deadline_beyond_the_maximum_is_refused(log: Log) -> None:
    far = log.commit_result([block()], deadline_ms=DEADLINE_MS_MAX + 1)
    assert far.outcome is Outcome.DEADLINE_FAR
    assert DEADLINE_MS_MAX < SESSION_MS


def test_leader_can_restamp_a_forwarded_command() -> None:
    log = Log(ShardMachine())
    log.apply(restamped(Proposal(stamp_ms=7).command(Kind.TICK), 1_234))
    assert log.machine.clock_ms == 1_234
    late = restamped(Proposal(deadline_ms=5).command(Kind.TICK), 2_000)
    assert log.apply(late).outcome is Outcome.LATE
    timely = restamped(Proposal(deadline_ms=5).command(Kind.TICK), 3_000, 3_000)
    assert log.apply(timely).outcome is Outcome.OK
    assert timely == Proposal(stamp_ms=3_000, deadline_ms=3_000).command(Kind.TICK)


def test_stamper_advances_the_log_clock_by_local_elapsed_time() -> None:
    stamper = Stamper(clock_ms=100, elapsed_ms=9_000)
    assert stamper.now_ms(100, 9_050) == 150
    assert stamper.now_ms(400, 9_060) == 400  # others were ahead
    assert stamper.now_ms(400, 9_070) == 410
    assert stamper.now_ms(405, 9_000) == 410  # a clock that went back stands still
    assert stamper.now_ms(405, 9_010) == 420
    assert stamper.now_ms(405, 10**9) == 405 + STEP_MS_MAX  # no further than one command goes


def test_stamps_track_elapsed_time_despite_apply_latency() -> None:
    log = Log(ShardMachine())
    stamper = Stamper(0, 0)
    for now_ms in range(10, 10_001, 10):
        stamp_ms = stamper.now_ms(log.machine.clock_ms, now_ms)
        stamper.now_ms(log.machine.clock_ms, now_ms + 5)  # looked at before it is applied
        log.tick(stamp_ms)
    assert log.machine.clock_ms == 10_000


# ---------------------------------------------------------------- sessions


def test_retry_takes_effect_once_and_returns_the_same_result(log: Log) -> None:
    opened(log)
    first = log.commit_result([block()], client=CLIENT, sequence=1)
    version = log.machine.revision
    again = log.commit_result([block()], client=CLIENT, sequence=1)
    assert again == first
    assert log.machine.revision == version
    without_session = log.commit(block())[0]
    assert without_session.outcome is Outcome.ALREADY_STORED


def test_retry_returns_its_result_even_past_its_deadline(log: Log) -> None:
    opened(log)
    first = log.commit_result([block()], client=CLIENT, sequence=1, deadline_ms=1_000)
    log.tick(2_000)
    assert log.commit_result([block()], client=CLIENT, sequence=1, deadline_ms=1_000) == first


def test_sequence_number_of_a_late_command_can_be_reused(log: Log) -> None:
    opened(log)
    log.tick(2_000)
    late = log.commit_result([block()], client=CLIENT, sequence=1, deadline_ms=1_999)
    assert late.outcome is Outcome.LATE
    assert log.commit_result([block()], client=CLIENT, sequence=1).outcome is Outcome.OK


def test_refusals_of_the_machine_are_recorded_too(log: Log) -> None:
    opened(log)
    log.commit(block(1))
    held = log.commit_result([block(1)], client=CLIENT, sequence=1)
    log.run(Kind.DELETE, b"")  # malformed; whatever happens in between
    again = log.commit_result([block(2)], client=CLIENT, sequence=1)  # another body: not looked at
    assert again == held


def test_outstanding_commands_may_come_in_any_order(log: Log) -> None:
    opened(log)
    for sequence in (3, 1, 2):
        result = log.commit_result([block(sequence)], client=CLIENT, sequence=sequence, lowest=1)
        assert result.outcome is Outcome.OK
    for sequence in (1, 2, 3):
        result = log.commit_result([block(sequence)], client=CLIENT, sequence=sequence, lowest=1)
        assert result.outcome is Outcome.OK
    assert len(log.machine.manifests) == 3  # type: ignore[attr-defined]


def test_sequence_below_the_lowest_outstanding_is_refused(log: Log) -> None:
    opened(log)
    log.commit_result([block(1)], client=CLIENT, sequence=1, lowest=1)
    log.commit_result([block(5)], client=CLIENT, sequence=5, lowest=4)
    for sequence in (1, 3):
        refused = log.commit_result([block(9)], client=CLIENT, sequence=sequence, lowest=1)
        assert refused.outcome is Outcome.SEQUENCE_OLD
    assert log.commit_result([block(4)], client=CLIENT, sequence=4).outcome is Outcome.OK


def test_results_from_the_lowest_outstanding_sequence_on_are_kept(log: Log) -> None:
    opened(log)
    results = {
        sequence: log.commit_result([block(sequence)], client=CLIENT, sequence=sequence)
        for sequence in range(1, 101)
    }
    log.run(Kind.TICK, client=CLIENT, sequence=101, lowest=90)
    before = log.machine.revision
    for sequence in (90, 100):
        again = log.commit_result([block(sequence)], client=CLIENT, sequence=sequence)
        assert again == results[sequence]
    assert log.machine.revision == before


def test_the_window_of_outstanding_commands_is_bounded(log: Log) -> None:
    opened(log)
    last = SEQUENCES_MAX
    assert log.commit_result([block(1)], client=CLIENT, sequence=last).outcome is Outcome.OK
    over = log.commit_result([block(2)], client=CLIENT, sequence=last + 1)
    assert over.outcome is Outcome.WINDOW
    over = log.commit_result([block(2)], client=CLIENT, sequence=last + 1, lowest=2)
    assert over.outcome is Outcome.OK


def test_idle_session_expires_and_commands_do_not_reopen_it(log: Log) -> None:
    opened(log)
    log.tick(SESSION_MS - 1)
    log.commit_result([block(1)], client=CLIENT, sequence=1)  # used once more
    log.tick(2 * SESSION_MS - 2)
    assert log.commit_result([block(2)], client=CLIENT, sequence=2).outcome is Outcome.OK
    log.tick(3 * SESSION_MS)
    expired = log.commit_result([block(3)], client=CLIENT, sequence=3)
    assert expired.outcome is Outcome.SESSION_EXPIRED
    assert len(log.machine.sessions) == 0


def test_sessions_expire_in_order_of_last_use(log: Log) -> None:
    opened(log)
    opened(log, b"other-client-002")
    log.tick(SESSION_MS - 1)
    log.commit_result([block(1)], client=CLIENT, sequence=1)
    for machine in (log, Log(restored(log.machine))):
        machine.tick(SESSION_MS)
        assert len(machine.machine.sessions) == 1
        kept = machine.commit_result([block(1)], client=CLIENT, sequence=1)
        assert kept.outcome is Outcome.OK


def test_duplicate_open_cannot_reopen_an_expired_session(log: Log) -> None:
    command = Proposal(client=CLIENT, deadline_ms=DEADLINE_MS_MAX).command(Kind.OPEN_SESSION)
    assert log.apply(command).outcome is Outcome.OK
    log.tick(SESSION_MS)
    assert log.apply(command).outcome is Outcome.LATE


def test_closed_session_refuses_commands(log: Log) -> None:
    opened(log)
    assert log.run(Kind.CLOSE_SESSION, client=CLIENT).outcome is Outcome.OK
    assert log.run(Kind.CLOSE_SESSION, client=CLIENT).outcome is Outcome.OK
    gone = log.commit_result([block()], client=CLIENT, sequence=1)
    assert gone.outcome is Outcome.SESSION_EXPIRED


def test_sessions_are_bounded(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.consensus.machines.sessions.SESSIONS_MAX", 2)
    opened(log, b"a" * 16)
    opened(log, b"b" * 16)
    full = log.run(Kind.OPEN_SESSION, client=CLIENT, deadline_ms=10)
    assert full.outcome is Outcome.SESSIONS_FULL
    log.tick(SESSION_MS)
    opened(log)


def test_recorded_results_are_bounded(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.consensus.machines.sessions.SESSION_RESULT_BYTES_MAX", 30)
    opened(log)
    outcomes = [
        log.commit_result([block(n)], client=CLIENT, sequence=n).outcome for n in range(1, 6)
    ]
    assert outcomes == [Outcome.OK] * 3 + [Outcome.WINDOW] * 2


def test_sessions_survive_a_snapshot(log: Log) -> None:
    opened(log)
    first = log.commit_result([block()], client=CLIENT, sequence=1)
    copy = Log(restored(log.machine))
    assert copy.machine.digest() == log.machine.digest()
    assert copy.commit_result([block()], client=CLIENT, sequence=1) == first
    copy.tick(SESSION_MS + 1)
    assert len(copy.machine.sessions) == 0


def test_proposal_has_no_deadline_by_default() -> None:
    assert Proposal().deadline_ms == NO_DEADLINE
