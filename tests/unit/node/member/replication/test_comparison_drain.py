"""The heartbeat with which a node announces its drain."""

import asyncio
from unittest.mock import AsyncMock

from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.member.replication.comparison import ReplicaComparer
from kvorum.node.runtime.clock import Clock
from tests.unit.consensus.machines.controlling import MEMBERS


def test_it_shows_the_release_like_any_other():
    """Peers would refuse it, and so not learn of the drain."""
    sender = AsyncMock(_lifecycle=Lifecycle(NodeIdentity(MEMBERS[0], 1, bytes(32)), Clock()))
    asyncio.run(ReplicaComparer.announce_drain(sender))
    _, request, _ = sender._peer.call.call_args.args
    assert (request.draining, request.has_audit) == (True, True)
    assert request.protocol_level == PROTOCOL_LEVEL
    assert request.address == MEMBERS[0].address
