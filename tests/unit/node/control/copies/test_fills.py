"""What a node accepts as the response to a fill."""

from contextlib import nullcontext
from unittest import mock

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.copies import fills
from kvorum.v1 import edge_pb2, replication_pb2

NAME = {"tenant": "t", "namespace": "n"}
BLOCK = {"key": bytes(64)}


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"tenant": "other"},
        {"namespace": "other"},
        {"block": {"key": b"1" * 64}},
        {"sequence": 0},
        {"sequence": 2},
        {"tombstone": True},
        {"invalidation": True},
    ],
)
async def test_a_fill_applies_only_the_requested_blocks(monkeypatch, changed):
    head = replication_pb2.ReplicateRequest(
        entries=[{**NAME, "block": BLOCK, "sequence": 1, **changed}]
    )
    call, stream = mock.MagicMock(), mock.Mock(receive=mock.AsyncMock(), pop_rejected=list)
    call.__aiter__.return_value = [mock.Mock(head=head)]
    monkeypatch.setattr(fills, "fill_frames", lambda _: mock.Mock(return_value=call))
    monkeypatch.setattr(fills, "ReplicaStream", mock.Mock(return_value=stream))
    filler = fills.Filler(mock.Mock(), None, mock.Mock(bulk=lambda _: None), None)
    with pytest.raises(InvalidArgumentError) if changed else nullcontext():
        await filler.fill(edge_pb2.FillRequest(blocks={**NAME, "blocks": [BLOCK]}), mock.Mock())
    assert stream.receive.called == (not changed)
