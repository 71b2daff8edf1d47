"""Settling: decodes what a fetch brought, and tells nodes which of their blocks don't decode.

A block whose checksum is right and that does not decode was spoiled before its checksum was made:
the node that sent it would send the same again. So it counts as one with a wrong checksum: the
node is told, and the fetch goes on at another replica.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from kvorum.client.bulk import asking
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.patience import Patience
from kvorum.client.calls import FetchCall
from kvorum.client.coder import Coder
from kvorum.client.reading import GetCall, Lines
from kvorum.client.results import FetchOutcome
from kvorum.client.stats import ClientStats
from kvorum.core.errors import KvorumError
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1.bulk import GetItem, Opcode, pack_read


class Settling:
    """Settles the fetches of one client.

    Args:
        coder: decodes blocks.
        lines: the ways to nodes.
        stats: counts.
    """

    def __init__(self, coder: Coder, lines: Lines, stats: ClientStats) -> None:
        self._coder = coder
        self._plane = lines.plane
        self._stats = stats

    def settle(self, call: FetchCall, outcome: FetchOutcome, get: GetCall) -> bool:
        """Decode what a fetch brought, and keep in its outcome what of that is intact.

        Called in any thread but that of the event loop.

        Args:
            call: the fetch.
            outcome: what it came to; changed.
            get: what its requests have in common.

        Returns:
            Whether all could be decoded; what could not is left to other replicas.
        """
        bad = self._coder.decode(call.destination, outcome.blocks)
        if not bad:
            return True
        senders: defaultdict[str, list[int]] = defaultdict(list)
        for position in bad:
            sender = outcome.sender(position)
            senders[sender].append(position)
            outcome.spoiled.setdefault(position, set()).add(sender)
        outcome.blocks, outcome.reason = bad[0], MissReason.CHECKSUM
        outcome.received = outcome.received.difference(bad)
        told = 0
        for name, positions in senders.items():
            member = get.view.holder((name,))
            if member is not None and self._report(member, call, positions, get):
                told += len(positions)
        self._stats.count_corrupt(len(bad), told)
        return False

    def _report(
        self, member: Member, call: FetchCall, positions: Sequence[int], get: GetCall
    ) -> bool:
        """Tell a node which of its blocks don't decode; return whether it took note.

        Only the bulk plane has a word for it. Nothing depends on it: the node looks at its copy
        again, and counts.
        """
        channel = self._plane.acquire(member, call.end)
        if channel is None:
            return False
        patience = Patience(call.end, self._plane.stall_s)
        begin, end = get.layers or (0, 0)
        blocks = [call.hit.blocks[position] for position in positions]
        items = [GetItem(b.key, get.part, b.group, b.slot, begin, end) for b in blocks]

        def tell(channel: Channel) -> bool:
            handle = channel.handle(get.view.namespace, get.view.fingerprint_digest, patience)
            body = pack_read(items)
            channel.ask(Opcode.REPORT, body, patience, handle=handle, count=len(items))
            return True

        try:
            return asking.exchange(self._plane, member, channel, tell) or False
        except KvorumError:
            return False
