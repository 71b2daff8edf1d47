"""StagedStoring: stores on the strong tier at a node of this machine, through shared memory.

The bytes are copied once, to the staging area; the node takes them from there. What a caller is
told is definite, or `OutcomeUnknownError`: once the node may have heard of a store, nothing but its
own word ends it, and no other way is tried.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvorum.client.bulk.asking import Storing, exchange, is_brief
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.plane import BulkPlane
from kvorum.client.bulk.putting import put_staged
from kvorum.client.outcomes import answered_error
from kvorum.client.sources import Source
from kvorum.client.writing import PutCall
from kvorum.core.errors import KvorumError, OutcomeUnknownError
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1.bulk import PutResult


def storing_at(plane: BulkPlane, member: Member, call: PutCall, end: float) -> Storing:
    """Return a store at a node, in the way of the tier that its blocks are of."""
    return (StagedStoring if call.view.strong else Storing)(plane, member, call, end)


class StagedStoring(Storing):
    """One store of blocks at one node; see the module and `Storing`."""

    @property
    def possible(self) -> bool:
        """Whether the node is known to share memory with this client."""
        return self._plane.may_stage(self._member)

    def run(self, chain: Chain, source: Source, indices: Sequence[int]) -> list[PutResult] | None:
        """Store blocks; return one result for each, or None if gRPC has to do.

        Raises:
            OutcomeUnknownError: nobody knows whether it took effect.
            KvorumError: it did not, and why.
        """
        if not is_brief(source, indices, self._call.first_block):
            return None
        channel = self._channel = self._plane.acquire_stage(self._member, self._end)
        if channel is None:
            return None

        def store(channel: Channel) -> list[PutResult] | None:
            view, left_s = self._call.view, self._end - time.monotonic()
            patience = Patience(self._end, max(left_s, self._plane.stall_s))
            handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
            offer = self._call.offer(chain, source, indices, handle, self._count)
            return put_staged(channel, offer, patience)

        node = self._member.name
        try:
            results = exchange(self._plane, self._member, channel, store, self.grip)
        except KvorumError as error:
            if not self.sent:
                raise
            raise answered_error(error, node, is_answer=error is channel.refusal) from error
        if results is None and self.sent:
            raise OutcomeUnknownError(f"the connection to {node} ended before the write did")
        return results
