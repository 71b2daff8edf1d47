"""A `Peer` without a connection."""

from kvorum.node.control.cluster.peer import Peer


def fake_peer(stub):
    """Return a peer of which every service has the methods of `stub`."""
    peer = Peer("peer", None, ())
    peer.edges = peer.moves = peer.replication = stub
    return peer
