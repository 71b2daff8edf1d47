"""The history checker on constructed histories: it finds each violation and accepts valid ones."""

import pytest

from tests.sim.blackbox import check_histories
from tests.sim.clients import Operation, Outcome
from tests.sim.judge import judge
from tests.sim.model import Model
from tests.sim.oracle import Oracle
from tests.sim.requests import Answer, Op, Request, Verdict
from tests.sim.subjects import ModelSubject
from tests.sim.world import World


class History:
    """An applied log, and the history that clients recorded."""

    def __init__(self) -> None:
        self.oracle = Oracle(World(0))
        self.model = Model()
        self.history: list[Operation] = []

    def write(self, index: int, request: Request, begin_s: float, end_s: float) -> Operation:
        self.oracle.applied("n0", index, request.encode())
        answer = Answer.decode(self.model.apply(index, request.encode()))
        outcome = Outcome.OK if answer.ok else Outcome.FAIL
        operation = Operation(request, begin_s, end_s, outcome, answer)
        self.history.append(operation)
        return operation

    def read(self, key: int, at: int, found: tuple[int, int], begin_s: float, end_s: float) -> None:
        answer = Answer(Verdict.DONE, at, True, *found)
        request = Request(99, len(self.history) + 1, Op.READ, key)
        self.history.append(Operation(request, begin_s, end_s, Outcome.OK, answer))

    def kinds(self) -> list[str]:
        judge(self.oracle, [self.history], ModelSubject())
        assert check_histories(self.oracle, [self.history]) == 0
        return [violation.kind for violation in self.oracle.violations]


@pytest.fixture
def story() -> History:
    """Two writes of one key, one after the other, then a delete of it."""
    made = History()
    made.write(2, Request(1, 1, Op.PUT, 5, 11), 0.0, 1.0)
    made.write(3, Request(2, 1, Op.PUT, 5, 22), 2.0, 3.0)
    made.write(7, Request(1, 2, Op.CAS, 5, 33, 3), 4.0, 5.0)
    return made


def test_valid_history_is_accepted(story: History) -> None:
    story.read(5, 2, (2, 11), 1.5, 1.8)
    story.read(5, 3, (3, 22), 2.1, 3.5)
    story.read(5, 7, (7, 33), 6.0, 6.1)
    story.read(4, 0, (0, 0), 0.0, 0.5)
    assert story.kinds() == []


def test_a_stale_read_is_found(story: History) -> None:
    story.read(5, 2, (2, 11), 3.5, 3.6)
    assert story.kinds() == ["not-linearizable", "history"]


def test_read_of_a_value_never_written_is_found(story: History) -> None:
    story.read(5, 3, (3, 23), 3.5, 3.6)
    assert story.kinds() == ["not-linearizable", "history"]


def test_read_older_than_an_earlier_read_is_found(story: History) -> None:
    story.read(5, 3, (3, 22), 2.1, 2.2)
    story.read(5, 2, (2, 11), 2.3, 2.4)
    assert story.kinds() == ["not-linearizable", "history"]


def test_an_acknowledged_write_that_is_in_no_log_is_found(story: History) -> None:
    answer = Answer(Verdict.DONE, 8, True, 8, 44)
    story.history.append(Operation(Request(1, 3, Op.PUT, 6, 44), 6.0, 7.0, Outcome.OK, answer))
    assert story.kinds() == ["lost-write"]


def test_a_write_that_took_effect_twice_is_found(story: History) -> None:
    """A second effect of one sequence would be acknowledged at the second index."""
    operation = story.write(8, Request(2, 1, Op.PUT, 5, 22), 8.0, 9.0)
    operation.answer = Answer(Verdict.DONE, 8, True, 8, 22)
    assert "wrong-answer" in story.kinds()


def test_a_wrong_answer_to_compare_and_set_is_found(story: History) -> None:
    operation = story.write(8, Request(3, 1, Op.CAS, 5, 55, 3), 8.0, 9.0)
    operation.answer = Answer(Verdict.DONE, 8, True, 8, 55)
    assert story.kinds() == ["wrong-answer", "history"]


def test_write_order_that_contradicts_real_time_is_found(story: History) -> None:
    """Index 7 was requested at 4 s, so index 9 cannot have completed before that."""
    story.write(9, Request(4, 1, Op.PUT, 1, 66), 0.5, 3.9)
    assert story.kinds() == ["not-linearizable"]


def test_refused_but_applied_write_is_found(story: History) -> None:
    request = Request(7, 1, Op.PUT, 1, 77)
    story.oracle.applied("n0", 10, request.encode())
    story.history.append(Operation(request, 8.0, over=True))
    assert story.kinds() == ["refused-but-applied"]


def test_oracle_detects_divergence_two_leaders_and_regressions() -> None:
    oracle = Oracle(World(0))
    oracle.applied("n0", 2, b"one")
    oracle.applied("n1", 2, b"other")
    oracle.leader("n0", 4)
    oracle.leader("n1", 4)
    oracle.term("n0", 5)
    oracle.term("n0", 4)
    oracle.commit("n0", 9)
    oracle.commit("n0", 8)
    oracle.applied("n0", 2, b"one")
    oracle.answered("n0", 3, b"x")
    oracle.answered("n1", 3, b"y")
    assert [violation.kind for violation in oracle.violations] == [
        "divergence",
        "two-leaders",
        "term-backwards",
        "commit-backwards",
        "applied-again",
        "results-differ",
    ]


def test_oracle_resets_volatile_state_on_restart_but_keeps_terms_and_votes() -> None:
    oracle = Oracle(World(0))
    oracle.applied("n0", 2, b"one")
    oracle.commit("n0", 2)
    oracle.term("n0", 5)
    oracle.spoke("n0", 4)
    oracle.voted("n0", 4, "n1")
    oracle.booted("n0")
    oracle.applied("n0", 2, b"one")
    oracle.commit("n0", 1)
    oracle.term("n0", 4)
    assert oracle.violations == []
    oracle.spoke("n0", 3)
    oracle.voted("n0", 4, "n2")
    kinds = [violation.kind for violation in oracle.violations]
    assert kinds == ["term-backwards", "voted-twice"]
