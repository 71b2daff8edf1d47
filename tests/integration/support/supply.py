"""Reads the supplied tokens as a user does, and moves blocks to a node's drives."""

import itertools
import json
import re
from collections import Counter
from dataclasses import replace

from kvorum.cli.main import run
from kvorum.client import Client, NamespacePolicy
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.tools.engine.process import read_url
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S
from tests.integration.support.settling import eventually

_BLOCK_BYTES = 256 << 10


def status_json(cluster, capsys):
    capsys.readouterr()
    run(["status", "--json", "--endpoints", ",".join(cluster.endpoints)])
    return json.loads(capsys.readouterr().out)


def supplied(cluster, capsys, **least):
    """Return the counts in `kvorum status`, once they have reached those of `least`."""

    def read():
        counts = status_json(cluster, capsys)["supplied"] or {}
        return Counter({name: count for name, count in counts.items() if name != "share"})

    return eventually(read, holds=lambda found: found >= Counter(least), deadline_s=TIMEOUT_S)


def push_to_disk(cluster, capsys, namespace, host=""):
    """Store and use other blocks, until a host or the only member has none of these in memory."""
    status = status_json(cluster, capsys)
    node = (
        next(one for one in status["hosts"] if one["name"] == host) if host else status["nodes"][0]
    )
    used = re.compile(rf'(?m)^kvorum_namespace_used_bytes{{.*"{namespace}".*}} (\S+)$')
    numbers = itertools.count()

    def push():
        for number in itertools.islice(numbers, 8):
            if client.store([number] * 16, [bytes(_BLOCK_BYTES)]):
                client.fetch(client.lookup([number] * 16, lease_s=0))
        return float(used.search(read_url(f"{node['http_url']}/metrics"))[1])

    with Client(
        cluster.endpoints,
        namespace="filler",
        fingerprint=opaque_fingerprint("filler", block_tokens=16),
        policy=NamespacePolicy(locality="host") if host else NamespacePolicy(),
        settings=replace(NO_HEDGING, host=host),
    ) as client:
        client.connect(TIMEOUT_S)
        eventually(push, "no bytes in memory", holds=lambda size: not size, deadline_s=120)
