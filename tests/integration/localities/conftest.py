from fnmatch import fnmatchcase

import pytest

from kvorum.client.prompts import PinnedPrefixes
from kvorum.core.config.setting_scopes import LOCALITIES
from tests.integration.classes.conftest import seed
from tests.integration.localities.exceptions import EXCEPTIONS
from tests.integration.localities.site import Site
from tests.integration.prompts.conftest import dead_store, other_store, store

__all__ = ["dead_store", "other_store", "seed", "store"]

# "writer" shares most of its code with "local", so a nightly run is enough.
MARKS = {"host": (), "spread": (), "writer": (pytest.mark.slow, pytest.mark.release)}


def pytest_itemcollected(item):
    """On the members, only the tests of blocks are quick. The others repeat the client's logic."""
    locality = item.callspec.params.get("site") if hasattr(item, "callspec") else None
    if locality == "spread" and item.path.name != "test_blocks.py":
        item.add_marker(pytest.mark.slow)


@pytest.fixture
def cluster(shared_cluster):
    return shared_cluster


@pytest.fixture(
    params=[pytest.param(one, marks=MARKS.get(one, pytest.mark.slow)) for one in LOCALITIES]
)
def site(request, cluster):
    test_id = f"{request.path.name}::{request.node.name}"
    for pattern, localities, reason in EXCEPTIONS:
        if request.param in localities and fnmatchcase(test_id, pattern):
            pytest.skip(reason)
    with Site(cluster, request.param) as opened:
        yield opened


@pytest.fixture
def client(site):
    return site.client()


@pytest.fixture
def pins(store, client):
    return PinnedPrefixes(store, client)
