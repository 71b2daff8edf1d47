import contextlib
import secrets
import socket

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client.prompts import PromptStore
from kvorum.core.errors import KvorumError

TIMEOUT_S = 20.0  # these tests must not see a miss because the machine is busy


@pytest.fixture(scope="module")
def cluster():
    """Three zones, shared by a file's tests that do not disturb it.

    Each test adds namespaces, and each namespace costs the nodes CPU, so it is not kept longer.
    """
    with LocalCluster(LocalSettings(memory_bytes=256 << 20)) as running:
        yield running


@pytest.fixture
def store(cluster):
    """A store with namespaces of its own."""
    name = f"t{secrets.token_hex(4)}"
    with PromptStore(cluster.endpoints, name=name, timeout_s=TIMEOUT_S) as opened:
        yield opened
        if "pins" in opened._tables:  # every later pin in the cluster would read it
            with contextlib.suppress(KvorumError):  # the test may have stopped the cluster
                opened._call_admin(lambda admin: admin.delete(f"{name}.pins"))


@pytest.fixture
def other_store(cluster, store):
    """Another worker's connection to the namespaces of `store`."""
    with PromptStore(cluster.endpoints, name=store.name, zone="b", timeout_s=TIMEOUT_S) as opened:
        yield opened


@pytest.fixture
def dead_store():
    """A store whose endpoint refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        with PromptStore(f"127.0.0.1:{reserved.getsockname()[1]}", timeout_s=0.1) as opened:
            yield opened
