"""A client of a namespace with the locality `host`.

As a script, it reads lines of `store|pin|load NUMBER HOST`, and prints the node that has that
prompt. Its connections stay open in between.
The next release's `test_upgrade.py` runs it as an old client.
"""

import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from kvorum.client import Client, NamespacePolicy
from tests.integration.operations.traffic import SETTINGS, credentials
from tests.integration.support.prompts import TIMEOUT_S, Prompt, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

MODEL = replace(TENSORS, head_size=16, block_tokens=128)
"""Its blocks are large enough to be pulled."""


def new_client(endpoint, prod, host):
    options = credentials(prod) | {
        "settings": replace(SETTINGS, host=host),
        "policy": NamespacePolicy(locality="host"),
    }
    return Client(endpoint, namespace="on-hosts", fingerprint=MODEL, zone="a", **options)


def prompt_of(number):
    return Prompt.draw(2, number, fingerprint=MODEL)


def store(client, number):
    prompt = prompt_of(number)
    result = client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)
    assert result.stored == 2, result.errors
    return load(client, number)


def pin(client, number):
    node = store(client, number)
    assert client.pin(prompt_of(number).tokens) == 2
    return node


def load(client, number, prompt=None):
    """Wait until a prompt is restored whole, and return the node on which the lookup found it."""
    prompt = prompt or prompt_of(number)

    def holder():
        hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
        fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
        if fetched.tokens < len(prompt.tokens):
            return None
        assert same_kv(fetched, prompt)
        return hit.blocks[0].nodes[0]

    return eventually(holder, f"prompt {number}")


def main(endpoint, prod):
    clients = {}
    with ExitStack() as stack:
        for line in sys.stdin:
            action, number, host = line.split()
            if host not in clients:
                clients[host] = stack.enter_context(new_client(endpoint, Path(prod), host))
                clients[host].connect(TIMEOUT_S)
            node = {"store": store, "pin": pin, "load": load}[action](clients[host], int(number))
            sys.stdout.write(f"{node}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
