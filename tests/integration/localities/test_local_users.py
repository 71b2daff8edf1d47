"""A cluster without TLS and another user of its machine. `hosts/test_access.py` has all callers."""

import socket
from contextlib import closing

import pytest

from kvorum.client import Client
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import UnavailableError
from tests.integration.support.access import Target, check_only_probes_are_served
from tests.integration.support.local_users import STRANGER, as_user, needs_root
from tests.integration.support.prompts import Prompt
from tests.integration.support.values import TENSORS

pytestmark = needs_root


def test_another_user_gets_only_the_probes(cluster):
    nodes = {one.name: one.address for one in (cluster.members[0], cluster.hosts[0])}
    with Target.of(cluster) as target:
        check_only_probes_are_served(target.attempts(nodes))
        assert target.is_intact()


def test_an_engine_that_is_not_admitted_starts_and_misses(cluster, caplog):
    settings = ConnectorSettings(endpoints=cluster.endpoints)
    settings.open_client(TENSORS).close()  # imports what the other user may be unable to read
    with as_user(STRANGER), settings.open_client(TENSORS) as client:
        assert not client.lookup(Prompt.draw(1).tokens)
    assert f"--allow-users {STRANGER}" in caplog.text


def test_a_client_sends_nothing_to_another_users_port_and_says_why():
    with as_user(STRANGER):
        listener = socket.create_server(("127.0.0.1", 0))
    endpoints = [f"127.0.0.1:{listener.getsockname()[1]}"]
    options = {"namespace": "n", "fingerprint": TENSORS, "token": "token-0123456789abcdef"}
    with listener, closing(Client(endpoints, **options)) as client:
        assert not client.lookup(Prompt.draw(1).tokens)
        with pytest.raises(UnavailableError, match=f"KVORUM_OWNER={STRANGER}"):
            client.topology()
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
