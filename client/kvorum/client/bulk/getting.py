"""Getting: one GET or VIEW on one channel, from the request to the last byte, checked.

Bytes go straight into the caller's memory, and count only when every frame has the checksum that
its writer announced. The same code runs in the caller's thread and in a transfer thread.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import numpy as np

from kvorum.client.bulk.alike import check_run, paired, same_checker
from kvorum.client.bulk.answers import answers, views
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.checking import CHUNK_BYTES, Checker, chunks
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.reads import Request
from kvorum.client.bulk.shared import SharedMemory
from kvorum.client.reasons import miss_of
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.miss_reason import MissReason
from kvorum.v1.bulk import (
    GetItem,
    Opcode,
    Part,
    Parts,
    Same,
    ViewLease,
    pack_read,
)
from kvorum.v1.bulk.frame_sizes import repeated

_now = time.monotonic
_GET: Final = int(Opcode.GET)
_VIEW: Final = int(Opcode.VIEW)
_NEW: Final = tuple.__new__  # without a check of a length that is sure

_Usual: TypeAlias = tuple[Same, list[memoryview]]

VIEW_MS: Final = 5_000
"""How long the node is asked to keep what is being copied out of shared memory."""
_VIEW_BYTES_MAX: Final = 16 << 20
_ARENA_SHARES: Final = 16


@dataclass(slots=True)
class _Batch:
    """The items of one frame of an answer that have bytes.

    Attributes:
        wanted: (index of the item, its part, whether its bytes are kept), in their order.
        pieces: where the bytes go.
        sizes: bytes of all layer frames.
        sums: their checksums.
    """

    wanted: list[tuple[int, Part, bool]] = field(default_factory=list)
    pieces: list[memoryview] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    sums: list[bytes] = field(default_factory=list)


class Getting:
    """One request and its answer.

    Attributes:
        payload_bytes: bytes that came.
        corrupt: items whose bytes or headers were not what was announced.
        spoiled: those whose bytes had another checksum than their writer's.
        progress_at: when the last bytes came, in seconds of the monotonic clock.
        begun: whether anything came.
        first_s: seconds until the first bytes came.
        complete: whether the whole answer came.
        transport: how it came.

    Args:
        channel: where to ask; nobody else uses it meanwhile.
        request: what to ask for.
        patience: how long it may take.
        first_wait_s: seconds that the first bytes may take.
    """

    def __init__(
        self, channel: Channel, request: Request, patience: Patience, first_wait_s: float
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self.spoiled: list[GetItem] = []
        self.progress_at = _now()
        self.begun = self.complete = False
        self.first_s = 0.0
        self.transport = channel.way
        self._channel = channel
        self._request = request
        self._patience = patience
        self._first_wait_s = first_wait_s

    def run(self) -> None:
        """Ask, and take the whole answer.

        Raises:
            KvorumError: see `Channel`; what had come by then stays, the rest was not `done`.
        """
        shared = self._channel.shared
        if shared is None:
            self._get()
        else:
            self._view_in_batches(shared)
        self.complete = True
        if self.spoiled:
            self._report()

    def _ask(self, opcode: int, view_ms: int, shared: SharedMemory | None) -> _Usual | None:
        """Send the request, and take the first bytes of the answer.

        Returns the answer's frame, and where it goes, if it is as usual: the only one, with all
        items, which are alike. Any other is left for those to receive who look at every item.
        """
        items, _, sizes, handle, incarnation, _, _, _, whole, _ = self._request
        channel, patience, count = self._channel, self._patience, len(items)
        if whole is None:
            body = pack_read(items, incarnation, view_ms)
        else:
            body = whole.items.packed(incarnation, view_ms)
        frames = 1 if sizes is None else len(sizes)
        wait_s = min(self._first_wait_s, patience.wait_s())
        same = channel.ask_parts(opcode, handle, count, frames, body, patience.end, wait_s)
        if same is None:
            return None
        if shared is None or (same.generation and shared.holds(same)):
            runs = self._runs(same)
            if runs is not None:
                self._note_progress()
                return same, runs
        channel.put_back()
        return None

    def _get(self) -> None:
        usual = self._ask(_GET, 0, None)
        if usual is not None:
            self._receive_alike(*usual)
            return
        number, count = self._channel.number, len(self._request.items)
        for parts in answers(self._channel, number, Opcode.GET, count, self._patience):
            self._note_progress()
            runs = self._runs(parts)
            if isinstance(parts, Same) and runs is not None:
                self._receive_alike(parts, runs)
            else:
                self._receive(parts.parts() if isinstance(parts, Same) else parts)

    def _view_in_batches(self, shared: SharedMemory) -> None:
        """Stay below the node's limit on open views: each request releases the previous one."""
        request = self._request
        batch_bytes = min(_VIEW_BYTES_MAX, len(shared.arena) // _ARENA_SHARES)
        step = max(1, batch_bytes // request.item_bytes_max)
        if len(request.items) <= step:
            self._view(shared)
            return
        items = list(request.items)
        for begin in range(0, len(items), step):
            batch = slice(begin, begin + step)
            self._request = request._replace(
                items=items[batch], positions=request.positions[batch], whole=None
            )
            self._view(shared)
            self._first_wait_s = self._patience.stall_s

    def _view(self, shared: SharedMemory) -> None:
        shared.unread = 0
        usual = self._ask(_VIEW, VIEW_MS, shared)
        if usual is not None:
            lease = _NEW(ViewLease, (usual[0].slot, usual[0].generation))
            try:
                self._copy_alike(*usual, shared)
            finally:  # the node is told with what is asked next, or soon
                self._channel.over.append(lease)
            return
        channel, leases = self._channel, list[ViewLease]()
        number, count = channel.number, len(self._request.items)
        try:
            for parts in views(channel, number, count, self._patience):
                self._note_progress()
                if parts.generation:
                    leases.append(ViewLease(parts.slot, parts.generation))
                runs = self._runs(parts)
                if isinstance(parts, Same) and runs is not None:
                    self._copy_alike(parts, runs, shared)
                else:
                    self._copy(parts.parts() if isinstance(parts, Same) else parts, shared)
        finally:
            channel.over.extend(leases)

    # ------------------------------------------------------------ frames of equal items

    def _runs(self, same: Parts | Same) -> list[memoryview] | None:
        """Return where a frame goes as a whole; None if its items have to be looked at."""
        request = self._request
        whole, sizes = request.whole, request.frame_sizes
        if whole is None or not isinstance(same, Same) or same.codec:
            return None
        if sizes is not None and sizes != repeated(same.frame_bytes, same.frames):
            return None
        begin, end = same.first, same.first + len(same.groups)
        if same.groups != whole.items.groups[begin:end]:
            return None
        try:
            return request.destination.place(begin, end, same.frames * same.frame_bytes)
        except ChecksumError:
            return None

    def _receive_alike(self, same: Same, runs: list[memoryview]) -> None:
        """Take the payload of a frame straight to where it belongs."""
        channel, patience = self._channel, self._patience
        if len(runs) == 1 and not channel.ahead and same.frame_bytes <= CHUNK_BYTES:
            bad = check_run(runs[0], same.frame_bytes, same.checksums, self._receive_piece)
            self._end_alike(same, bad)
            return
        checker = same_checker(same)
        for group in chunks(runs):
            channel.fill(group, patience)
            self.progress_at = _now()
            for piece in group:
                checker.take(piece)
        self._end_alike(same, checker.bad)

    def _receive_piece(self, piece: memoryview) -> None:
        self._channel.stream.receive(piece, self._patience)
        self.progress_at = _now()

    def _copy_alike(self, same: Same, runs: list[memoryview], shared: SharedMemory) -> None:
        """Copy a frame's items out of shared memory; they count if the lease held until the end."""
        checker = same_checker(same)
        pieces = shared.pieces(same.offsets, same.frames * same.frame_bytes)
        for source, target in paired(pieces, runs):
            if not self._channel.open:
                raise DeadlineError(f"the transfer with {self._channel.node} was given up")
            target[:] = source
            checker.take(target)
            self.progress_at = _now()
        if shared.holds_still(same.slot, same.generation):
            self._end_alike(same, checker.bad)
            return
        for at in range(same.first, same.first + len(same.groups)):
            self._request.done(at, MissReason.TIMEOUT)

    def _end_alike(self, same: Same, bad: Sequence[int]) -> None:
        request, count = self._request, len(same.groups)
        self.payload_bytes += count * same.frames * same.frame_bytes
        if request.whole is not None:
            request.whole.done(same.first, same.first + count)
        if not bad:
            return
        for at in sorted({same.first + frame // same.frames for frame in bad}):
            self.corrupt += 1
            self.spoiled.append(request.items[at])
            request.done(at, MissReason.CHECKSUM)

    # ------------------------------------------------------------ frames

    def _sort(self, parts: Parts) -> _Batch:
        """Settle the items without bytes, and find the place of the others."""
        batch = _Batch()
        run = range(0)
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, miss_of(part.miss) or MissReason.NODE_DOWN)
                continue
            kept = self._accept(index, part)
            batch.wanted.append((index, part, kept))
            batch.sizes += part.frame_sizes
            batch.sums.append(part.frame_crc32c)
            position = self._request.positions[index]
            if kept and run and run.stop == position:
                run = range(run.start, position + 1)
                continue
            self._place(batch, run)
            run = range(position, position + 1) if kept else range(0)
            if not kept:
                batch.pieces.append(memoryview(bytearray(part.size)))
        self._place(batch, run)
        return batch

    def _place(self, batch: _Batch, run: range) -> None:
        if run:
            batch.pieces += self._request.destination.runs(run.start, run.stop)

    def _accept(self, index: int, part: Part) -> bool:
        """Return whether an item is what was asked for and may be written."""
        request = self._request
        position = request.positions[index]
        try:
            if part.group != request.items[index].group:
                raise ChecksumError("another group came than was asked for", field="group")
            # Encoded frames have any size; the destination bounds them.
            wanted = None if part.codec else request.frame_sizes
            if wanted is not None and part.frame_sizes != wanted:
                raise ChecksumError("frames of another size came", field="frame_sizes")
            if not request.claim(position):
                self._done(index, outcome=False)
                return False
            request.destination.begin(position, part.size, part.codec, part.frame_sizes)
        except KvorumError:
            self.corrupt += 1
            self._done(index, MissReason.CHECKSUM)
            return False
        return True

    def _done(self, index: int, outcome: MissReason | bool) -> None:
        self._request.done(self._request.positions[index], outcome)

    # ------------------------------------------------------------ bytes

    def _receive(self, parts: Parts) -> None:
        """Take the payload of a frame off the connection, all of it, wanted or not."""
        batch = self._sort(parts)
        checker = Checker(batch.sizes, b"".join(batch.sums))
        for group in chunks(batch.pieces):
            self._channel.fill(group, self._patience)
            self._note_progress()
            for piece in group:
                checker.take(piece)
        self._settle(batch, checker)

    def _copy(self, parts: Parts, shared: SharedMemory) -> None:
        """Copy items out of shared memory; they count if the lease held until the end."""
        lease = ViewLease(parts.slot, parts.generation)
        batch = _Batch()
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, miss_of(part.miss) or MissReason.NODE_DOWN)
                continue
            if self._accept(index, part):
                batch.wanted.append((index, part, True))
                batch.sizes += part.frame_sizes
                batch.sums.append(part.frame_crc32c)
        if not batch.wanted:
            return
        checker = Checker(batch.sizes, b"".join(batch.sums))
        for index, part, _ in batch.wanted:
            position = self._request.positions[index]
            self._copy_part(
                part, self._request.destination.runs(position, position + 1), checker, shared
            )
        if shared.valid((lease,)):
            self._settle(batch, checker)
            return
        for index, _, _ in batch.wanted:
            self._done(index, MissReason.TIMEOUT)

    def _copy_part(
        self, part: Part, runs: Sequence[memoryview], checker: Checker, shared: SharedMemory
    ) -> None:
        at = part.offset
        for group in chunks(runs):
            if not self._channel.open:
                raise DeadlineError(f"the transfer with {self._channel.node} was given up")
            for piece in group:
                size = len(piece)
                np.copyto(np.frombuffer(piece, dtype=np.uint8), shared.arena[at : at + size])
                checker.take(piece)
                at += size
            self._note_progress()

    def _settle(self, batch: _Batch, checker: Checker) -> None:
        """Say what became of the items of a frame, all of whose bytes are here."""
        self.payload_bytes += sum(batch.sizes)
        done, positions = self._request.done, self._request.positions
        if not checker.bad:
            for index, _, kept in batch.wanted:
                if kept:
                    done(positions[index], True)
            return
        bad, frame = set(checker.bad), 0
        for index, part, kept in batch.wanted:
            end = frame + len(part.frame_sizes)
            wrong = not bad.isdisjoint(range(frame, end))
            frame = end
            if kept and wrong:
                self.corrupt += 1
                self.spoiled.append(self._request.items[index])
            if kept:
                done(positions[index], MissReason.CHECKSUM if wrong else True)

    def _note_progress(self) -> None:
        now = time.monotonic()
        if not self.begun:
            self.begun = True
            self.first_s = now - self.progress_at
        self.progress_at = now

    def _report(self) -> None:
        """Tell the node which of its blocks have another checksum than their writer's."""
        self._channel.ask(
            Opcode.REPORT,
            pack_read(self.spoiled),
            self._patience,
            handle=self._request.handle,
            count=len(self.spoiled),
        )
