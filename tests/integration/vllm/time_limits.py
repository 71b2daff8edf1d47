"""Fixtures for the tests of the vLLM connector, with fakes and with real engines."""

from unittest import mock

import pytest


@pytest.fixture(scope="module", autouse=True)
def long_load_limit():
    """Like `long_time_limits`, for the limit that an engine reads at its start."""
    with mock.patch("kvorum.client.engines.vllm.planning.policies._LOAD_BASE_S", 60.0):
        yield


@pytest.fixture(autouse=True)
def long_time_limits(monkeypatch):
    """A shared machine may stall any process, which must not cost a hit or a save."""
    monkeypatch.setattr("kvorum.core.limits.LOOKUP_BUDGET_S_CAP", 30.0)
    monkeypatch.setattr("kvorum.client.ops.planner.requests.default_budget_s", lambda *_: 30.0)
    for limit in (
        "shared.admission.BACKLOG_S_MAX",
        "vllm.planning.lookups._LOOKUP_WAIT_S_MAX",
        "vllm.scheduler._SAVE_BASE_S",
        "vllm.scheduler._HELD_SHARE_MAX",
    ):
        monkeypatch.setattr(f"kvorum.client.engines.{limit}", 60.0)
