"""Which namespaces a round of anti-entropy visits."""

from types import SimpleNamespace

from kvorum.node.member.replication.settled import RECHECK_ROUNDS, SettledNamespaces


class Step:
    """A step whose pass over a namespace takes `pages` rounds."""

    def __init__(self, pages=1):
        self.pages, self.cursors = pages, {}
        self.settled = SettledNamespaces(lambda name: self.cursors.get(name, 0) > 0)

    def round(self, versions, busy=""):
        """Return the names that it visited. Those in `busy` had work, or failed."""
        visited = ""
        for record in self.settled.due([SimpleNamespace(id=name) for name in "abc"], versions):
            visited += record.id
            self.cursors[record.id] = (self.cursors.get(record.id, 0) + 1) % self.pages
            if record.id not in busy:
                self.settled.found_nothing(record.id)
        return visited


def test_a_namespace_is_skipped_until_its_version_changes():
    step = Step()
    assert step.round({"a": 1, "b": 1}) == "ab"  # "c" is empty
    assert step.round({"a": 1, "b": 1}) == ""
    assert step.round({"a": 1, "b": 2, "c": 1}) == "bc"
    assert step.round({"a": 1, "b": 1, "c": 1}) == "b"


def test_a_namespace_with_work_or_an_unknown_version_is_visited_in_every_round():
    step, versions = Step(), {"a": 1, "b": None, "c": 1}
    assert [step.round(versions, busy="a") for _ in range(3)] == ["abc", "ab", "ab"]
    assert step.round(versions | {"c": None}) == "abc"
    assert step.round(versions) == "bc"


def test_a_settled_namespace_is_visited_now_and_then():
    step = Step()
    visits = [step.round({"a": 1}) for _ in range(2 * RECHECK_ROUNDS + 1)]
    assert [at for at, names in enumerate(visits) if names] == [
        0,
        RECHECK_ROUNDS,
        2 * RECHECK_ROUNDS,
    ]


def test_a_pass_of_several_rounds_settles_a_namespace_at_its_end():
    step = Step(pages=3)
    assert [step.round({"a": 1}) for _ in range(4)] == ["a", "a", "a", ""]


def test_a_change_during_a_pass_requires_another_whole_pass():
    step = Step(pages=3)
    step.round({"a": 1})
    assert "".join(step.round({"a": 2}) for _ in range(9)) == "a" * (2 + 3)


def test_work_during_a_pass_requires_another_whole_pass():
    step = Step(pages=3)
    step.round({"a": 1})
    step.round({"a": 1}, busy="a")
    assert "".join(step.round({"a": 1}) for _ in range(9)) == "a" * (1 + 3)
