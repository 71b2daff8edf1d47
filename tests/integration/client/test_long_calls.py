"""A call for many blocks has time for each batch, and does not queue them all at its node."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings
from kvorum.client.ops import blocks
from kvorum.client.transport.rpc import RpcClient
from kvorum.core import limits
from tests.integration.support.prompts import Prompt, store
from tests.integration.support.values import TENSORS

BATCHES = 16


@pytest.mark.slow
def test_the_default_deadline_applies_to_each_batch(monkeypatch):
    """Method: a batch is one block, and the client's requests are observed."""
    prompt, unary = Prompt.draw(BATCHES, 1), RpcClient.unary
    timeouts_s, in_flight, peaks = [], [], []

    async def observed(rpc, member, method, request, timeout_s):
        if not hasattr(request, "blocks"):
            return await unary(rpc, member, method, request, timeout_s)
        timeouts_s.append(timeout_s)
        in_flight.append(request)
        peaks.append(len(in_flight))
        try:
            return await unary(rpc, member, method, request, timeout_s)
        finally:
            in_flight.pop()

    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=64 << 20)) as cluster,
        Client(cluster.endpoints, namespace="long", fingerprint=TENSORS) as client,
    ):
        store(client, prompt)
        monkeypatch.setattr(limits, "BATCH_ITEMS_MAX", 1)
        monkeypatch.setattr(RpcClient, "unary", observed)
        for call in (client.pin, client.unpin, client.stat, client.delete):
            timeouts_s.clear()
            assert call(prompt.tokens)
            assert timeouts_s[0] > ClientSettings().call_deadline_s
    assert max(peaks) == blocks._BATCHES_MAX
