"""A three-zone cluster with the open tenant, and a namespace per test."""

import itertools

import pytest

from kvorum.cli import LocalCluster
from kvorum.client.cluster import usage_meter as meter
from tests.integration.cli.commands import SMALL
from tests.integration.cli.conftest import here, kvorum  # noqa: F401  # fixtures

_numbers = itertools.count()


@pytest.fixture(scope="package")
def cluster():
    with LocalCluster(SMALL) as running:
        yield running


@pytest.fixture
def namespace():
    return f"billed-{next(_numbers)}"


@pytest.fixture(autouse=True)
def long_time_limits(monkeypatch):
    """A shared machine may stall any process, which must not cost the last report."""
    monkeypatch.setattr(meter, "CLOSE_S", 30.0)
    monkeypatch.setattr(meter, "_CLOSE_ROUNDS", 10)
    monkeypatch.setattr("kvorum.client.api.sync._CLOSE_S", 30.0)
