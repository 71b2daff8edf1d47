"""`EventualWorkload` repeats the stores that prepare a run, but not for ever."""

import itertools
from types import SimpleNamespace

import pytest

from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.tools.chaos.timeline import Timeline
from kvorum.tools.chaos.workloads.eventual import PROMPTS, EventualWorkload


class Refusal:
    errors = (OverloadedError("staging is full"),)

    def __bool__(self):
        return False


class FakeClient:
    def __init__(self, refusals):
        self.refusals = refusals
        self.stored = set()

    async def connect(self, _timeout_s):
        pass

    async def store(self, tokens, _data, **_):
        if self.refusals:
            self.refusals -= 1
            return Refusal()
        self.stored.add(tuple(tokens))
        return True


def workload(client, directory):
    """Each reading of its clock takes a second."""
    factory = SimpleNamespace(zones=("a",), run="run", client=lambda *_: client)
    return EventualWorkload(factory, directory, Timeline(), itertools.count().__next__, 1)


async def test_a_refused_store_does_not_abort_the_run(tmp_path):
    client = FakeClient(refusals=1)
    await workload(client, tmp_path).start(60)
    assert len(client.stored) == PROMPTS


async def test_a_lasting_refusal_is_reported_with_its_reason(tmp_path):
    with pytest.raises(UnavailableError, match="staging is full"):
        await workload(FakeClient(refusals=100), tmp_path).start(1)
