"""What an edge sends to a host."""

from unittest import mock

from kvorum.node.edge.host_fills import EdgeFills
from kvorum.node.engine.events.base import BlockInfo, Miss
from kvorum.v1 import edge_pb2


async def test_an_edge_sends_only_the_named_version_and_copies_what_it_lacks():
    mirror, keys = mock.Mock(), [bytes([number]) * 64 for number in range(3)]
    request = edge_pb2.FillRequest(blocks={"blocks": [{"key": x} for x in keys]}, groups=[7] * 3)
    infos = BlockInfo(None, group=7), BlockInfo(None, group=6), BlockInfo(Miss.EVICTED)
    is_sent = await EdgeFills(mock.AsyncMock(), mirror)._select(mock.Mock(), request, infos)
    assert is_sent == [True, False, False]
    assert [call.args[0].key for call in mirror.offer.call_args_list] == keys[2:]
