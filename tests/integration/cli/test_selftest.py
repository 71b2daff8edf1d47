"""`kvorum selftest`, and clients that connect through the environment, against real nodes."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, AsyncClient, Client
from kvorum.core.errors import UnauthenticatedError
from kvorum.tools.errors import ExitCode
from tests.integration.operations.observed import TOKEN, observed_cluster
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with observed_cluster(tmp_path_factory.mktemp("secured")) as observed:
        yield observed


@pytest.fixture
def token_file(secured, monkeypatch, tmp_path):
    """Set the variables of a worker pod."""
    path = tmp_path / "token"
    path.write_text(TOKEN + "\n")
    own = {"KVORUM_TOKEN": "", "KVORUM_TOKEN_FILE": str(path), "KVORUM_ZONE": "b"}
    for name, value in (secured.environment | own).items():
        monkeypatch.setenv(name, value)
    return path


@pytest.mark.smoke
@pytest.mark.usefixtures("token_file")
def test_selftest_passes_repeatedly_with_a_workers_credentials_and_cleans_up(here):
    before = here("namespace", "list", "--json").value
    for _ in range(2):
        done = here("selftest", "--json")
        assert done.value == {"nodes": 3, "shards": {"eventual": [0], "strong": [0]}, "host": None}
        assert done.code == ExitCode.OK
    assert here("namespace", "list", "--json").value == before


@pytest.mark.usefixtures("token_file")
def test_selftest_fails_on_a_wrong_byte_and_cleans_up(here, monkeypatch):
    store = AsyncClient.store
    monkeypatch.setattr(
        AsyncClient, "store", lambda self, tokens, _, **more: store(self, tokens, [b"x"], **more)
    )
    done = here("selftest")
    assert (done.code, "differs from the stored one" in done.err) == (ExitCode.FAILURE, True)
    assert "selftest" not in here("namespace", "list").out


async def test_clients_without_endpoints_connect_and_follow_the_token_file(token_file):
    with Client(namespace="from-variables", fingerprint=OPAQUE) as client:
        client.connect(30)
        assert client.store(range(16), [b"block"]).stored == 1
    token_file.write_text("a-token-that-the-cluster-does-not-have")
    async with AsyncAdmin() as admin:
        with pytest.raises(UnauthenticatedError):
            await admin.namespaces()
        token_file.write_text(TOKEN)
        assert await admin.delete("from-variables")
        token_file.unlink()
        assert await admin.namespaces() == []


def test_selftest_covers_every_shard_and_names_nodes_that_are_down(here):
    settings = LocalSettings(zones=1, shards=3, memory_bytes=16 << 20, drain_s=1)
    with LocalCluster(settings) as cluster:
        command = ("selftest", "--endpoint", ",".join(cluster.endpoints))
        shards = here(*command, "--json").value["shards"]
        assert shards == {"eventual": [0, 1, 2], "strong": [0, 1, 2]}
        cluster.kill("kvorum-a-2")
        done = here(*command, "--wait", "0")
        assert (done.code, "kvorum-a-2: not ready" in done.err) == (ExitCode.FAILURE, True)
    assert here(*command, "--wait", "0").code == ExitCode.UNAVAILABLE
