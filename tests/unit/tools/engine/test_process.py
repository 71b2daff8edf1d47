"""A process group ends whole, and says why it did not start."""

import os

import psutil
import pytest

from kvorum.tools.engine.process import EngineError, ProcessGroup, metric
from tests.integration.support.settling import eventually


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_close_ends_descendants_and_keeps_the_log():
    group = ProcessGroup("shell", ["sh", "-c", "sleep 600 & echo $!; wait"], os.environ)
    group.launch().wait_until(lambda: group.log)
    group.close()
    eventually(lambda: has_ended(int(group.log)), "the grandchild ends")


def test_an_early_exit_is_reported_with_its_cause():
    script = "echo loading; echo '(pid=1) ValueError: no memory'; echo stopping; exit 3"
    group = ProcessGroup("shell", ["sh", "-c", script], os.environ)
    with pytest.raises(EngineError) as raised:
        group.launch().wait_until(lambda: False)
    group.close()
    assert raised.value.message.endswith("exited with 3: ValueError: no memory")


def test_a_missing_program_is_an_engine_error(tmp_path):
    with pytest.raises(EngineError, match="cannot run"):
        ProcessGroup("shell", [tmp_path / "missing"], {}).launch()


def test_metric_sums_the_matching_series():
    text = 'calls{kind="a"} 1.0\ncalls{kind="b"} 2e1\ncalls_more 4\n'
    assert (metric(text, "calls"), metric(text, "calls", '"b"')) == (21, 20)
