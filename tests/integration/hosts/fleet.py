"""Host nodes and their members as real processes, with mutual TLS."""

import secrets
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import ClientSettings
from kvorum.client.cluster.status import member_statuses
from kvorum.core.parsing.values import dial_address
from kvorum.tools.authority import Authority
from tests.integration.edge.test_edges import TOKENS, Site
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

MIB = 1 << 20
MODEL = replace(TENSORS, head_size=16, block_tokens=128)
"""Blocks of 64 KiB, which are pulled, and 16 to a segment."""
BLOCK_BYTES = 64 << 10


class Fleet(Site):
    @contextmanager
    def engines(self, *numbers, transport="auto", **options):
        """Yield a client of one new namespace on each of these hosts."""
        options = {"namespace": secrets.token_hex(4), "fingerprint": MODEL} | options
        with ExitStack() as stack:
            settings = [ClientSettings(host=f"host-{n}", transport=transport) for n in numbers]
            yield [stack.enter_context(self.client(settings=one, **options)) for one in settings]

    def status(self, number):
        host = next(one for one in self.cluster.hosts if one.name == f"host-{number}")
        return self.admin(lambda admin: member_statuses(admin._rpc, [host], b"", TIMEOUT_S))[0]

    def counter(self, number, name):
        return self.status(number).counters.get(name, 0)

    def member_counters(self, name):
        return [one.counters.get(name, 0) for one in self.admin(lambda admin: admin.status())]

    def wait_for_disk(self, number):
        eventually(lambda: not self.counter(number, "cold_unwritten_blocks"))


@contextmanager
def new_fleet(directory, member_flags=(), host_name=None, spare_seed=None, **settings):
    """With `host_name`, the hosts advertise that name, and have only a wildcard for it."""
    pki = directory / "pki"
    authority = Authority(pki)
    authority.create("local")
    authority.issue_client("test", 3_600)

    def with_tls(name, command):
        own = pki / "nodes" / name
        certified = "127.0.0.1"
        if host_name and "host" in command:
            certified = f"*.{host_name.partition('.')[2]}"
            (address,) = (one for one in command if one.startswith("--address="))
            named = address.replace("127.0.0.1", host_name)
            listen = f"--listen={dial_address(named.removeprefix('--address='))}"
            command = [*(one for one in command if one != address), named, listen]
        if not own.with_suffix(".pem").exists():
            authority.issue_node(name, [certified], 3_600)
        if spare_seed:
            command = [f"{x},{spare_seed}" if x.startswith("--join=") else x for x in command]
        if "node" in command:
            command = [*command, *(flag.format(name=name) for flag in member_flags)]
        return [*command, f"--tls-ca={pki}/ca.pem", f"--tls-cert={own}.pem", f"--tls-key={own}.key"]

    defaults = {"hosts": 3, "memory_bytes": 64 * MIB, "tenants": {"alpha": TOKENS["alpha"]}}
    local = LocalSettings(directory=directory, wrap=with_tls, drain_s=2, **defaults | settings)
    with LocalCluster(local) as cluster:
        yield Fleet(cluster, pki)


def prompt_of(blocks, *seeds):
    return Prompt.draw(blocks, *seeds, fingerprint=MODEL)


def holders(client, prompt):
    """Return the host of each block that a lookup finds."""
    hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S, lease_s=0)
    return [block.nodes[0] for block in hit.blocks]


def wait_found(client, prompt):
    blocks = len(prompt.tokens) // MODEL.block_tokens
    return eventually(lambda: holders(client, prompt), holds=lambda found: len(found) == blocks)


def is_restored(client, prompt):
    fetched = load(client, prompt.tokens)
    return fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)


def home_of(client):
    meta = client.core.operations.meta
    return meta and meta.home and meta.home.name
