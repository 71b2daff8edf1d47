"""A KV namespace for the tests of pins, contexts and conversations."""

import secrets

import numpy as np

from kvorum.client import Client, ClientSettings, NamespacePolicy
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

BLOCK = TENSORS.block_tokens


def open_client(cluster, replicas=0):
    """Return a client for a test that has a cluster of its own."""
    return Client(
        cluster.endpoints,
        namespace=f"kv-{secrets.token_hex(4)}",
        fingerprint=TENSORS,
        policy=NamespacePolicy(replicas=replicas),
        settings=ClientSettings(lookup_budget_s=10.0, call_deadline_s=20.0),
    )


def text(seed, blocks):
    """Return the token ids of whole blocks; different seeds have no id in common."""
    return list(range(seed * 100_000, seed * 100_000 + blocks * BLOCK))


def compute(client, tokens, extras=None):
    """Store a prompt as an engine would, and wait for its replication."""
    kv = np.ones((TENSORS.layers, 2, TENSORS.kv_heads, len(tokens), TENSORS.head_size), np.float16)
    assert not client.store(tokens, kv, extras=extras).refused
    policy = client.core.operations._target.policy
    replicas = policy.replicas or 2
    eventually(
        lambda: all(len(stat.zones) >= replicas for stat in client.stat(tokens, extras=extras)),
        "its replicas",
    )
    return tokens


def pinned(client, tokens, extras=None):
    return sum(stat.pinned for stat in client.stat(tokens, extras=extras))


def present(client, tokens, extras=None):
    return sum(stat.reason is None for stat in client.stat(tokens, extras=extras))
