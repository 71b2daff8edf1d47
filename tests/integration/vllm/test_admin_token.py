"""Commands with the admin token work on the hosts' blocks, but connect only to members."""

import json

import pytest

from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.client.transport.rpc import ChannelPool
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token
from tests.integration.support.values import OPAQUE
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens

PROMPT = tokens(513, "ann")


@pytest.fixture
def contacted_hosts(shared_cluster, monkeypatch):
    """Return a function that starts to collect the host nodes to which new clients connect."""

    def watch():
        hosts, contacted = {host.address for host in shared_cluster.hosts}, set()

        class WatchedPool(ChannelPool):
            def link(self, address):
                contacted.update(hosts & {address})
                return super().link(address)

        for module in ("client.api.client", "client.admin.api", "cli.commands.doctor"):
            monkeypatch.setattr(f"kvorum.{module}.ChannelPool", WatchedPool)
        return contacted

    return watch


def test_commands_for_a_tenant(shared_cluster, contacted_hosts, capsys):
    def kvorum(*words):
        endpoints, token = ",".join(shared_cluster.endpoints), admin_token(shared_cluster)
        flags = f"--endpoints={endpoints}", f"--admin-token={token}", "--tenant=default", "--json"
        return run([*words, *flags]), json.loads(capsys.readouterr().out)

    with fleets.engines("blocks", shared_cluster.endpoints) as start:
        engine = start()
        engine.serve_cold(PROMPT, kv_transfer_params={"kvorum": {"user": "operated"}})
        contacted, namespace = contacted_hosts(), f"--namespace={engine.side.client.namespace}"
        whole, system = (f"--tokens={','.join(map(str, PROMPT[:end]))}" for end in (512, 256))
        eventually(lambda: kvorum("explain", namespace, whole)[0] == 0, "the hosts' directory")
        assert kvorum("lookup", namespace, whole)[1]["tokens_found"] == 512
        assert kvorum("pin", namespace, system, "--name=system")[1]["pinned_blocks"] == 2
        assert len(kvorum("pins", namespace)[1]["pins"]) == 1
        assert kvorum("erase", "--user=operated")[1]["blocks"] == 2
        found = kvorum("explain", namespace, whole)[1]
        assert found["tokens_found"] == 256
        assert kvorum("unpin", namespace, "system")[0] == 0
    assert not contacted


def test_a_program_reads_and_deletes(shared_cluster, contacted_hosts):
    def connect(**options):
        settings = ClientSettings(lookup_budget_s=20, call_deadline_s=20, host="host-0")
        options |= {"namespace": "kv", "fingerprint": OPAQUE, "settings": settings}
        client = Client(shared_cluster.endpoints, **options)
        client.connect(20)
        return client

    prompt = PROMPT[: OPAQUE.block_tokens]
    with connect(policy=NamespacePolicy(locality="host")) as engine:
        assert engine.store(prompt, [b"kv"])
        contacted = contacted_hosts()
        with connect(token=f"default@{admin_token(shared_cluster)}") as operator:
            hit = eventually(lambda: operator.lookup(prompt), "the hosts' directory")
            assert bytes(operator.fetch(hit).blocks[0]) == b"kv"
            assert operator.delete(prompt) == 1
        assert not engine.lookup(prompt)
    assert not contacted


@pytest.mark.parametrize("prefix", ["", pytest.param("default@", marks=pytest.mark.slow)])
def test_doctor(shared_cluster, contacted_hosts, capsys, prefix):
    contacted, token = contacted_hosts(), prefix + admin_token(shared_cluster)
    run(["doctor", f"--endpoints={','.join(shared_cluster.endpoints)}", f"--token={token}"])
    assert "host nodes and edges: not checked" in capsys.readouterr().out
    assert not contacted
