"""Creates, sends, installs and recovers Raft snapshots (H3, H4).

Snapshots are written incrementally so that they do not stall the loop, never move the state
backwards, and are verified before use.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from kvorum.consensus.embedded.ports import (
    Append,
    Disk,
    DiskError,
    Lane,
    Operation,
    Rename,
    Sync,
    SyncDirectory,
    Unlink,
)
from kvorum.consensus.embedded.raft_state import InvariantError, RaftState
from kvorum.consensus.embedded.settings import (
    FORMAT_VERSION,
    SNAPSHOT_PIECE_BYTES,
    EmbeddedSettings,
)
from kvorum.consensus.embedded.storage import snapshot_format
from kvorum.consensus.embedded.storage.snapshot_format import (
    SnapshotHeader,
    SnapshotReader,
    SnapshotWriter,
)
from kvorum.consensus.embedded.storage.wal import Entry
from kvorum.consensus.embedded.transport.messages import InstallSnapshot, InstallSnapshotReply
from kvorum.consensus.errors import CorruptLogError, CorruptSnapshotError, DiskFullError
from kvorum.consensus.interface import Restoration, StateMachine

log = logging.getLogger(__name__)

_SYNC_EVERY_BYTES: Final = 8 << 20
"""Bytes between syncs of a snapshot, so that no single sync blocks the disk for long."""
_RESEND_S: Final = 2.0
"""Timeout before an unacknowledged piece is resent."""
_CREATE_RETRY_S: Final = 10.0
"""Delay before retrying a snapshot that was aborted, such as for lack of space."""
_RECEIVE_RETRY_S: Final = 1.0
"""Delay before requesting a snapshot again after corruption or a full disk."""


@dataclass(slots=True, frozen=True)
class Snapshot:
    """A complete snapshot on disk. Index 0 means that there is none."""

    index: int = 0
    term: int = 0
    size_bytes: int = 0

    @property
    def name(self) -> str:
        """The snapshot's file name."""
        return snapshot_format.file_name(self.index, self.term)


@dataclass(slots=True)
class _Build:
    chunks: Iterator[bytes]
    writer: SnapshotWriter
    index: int
    term: int
    size_bytes: int = 0
    synced_bytes: int = 0


@dataclass(slots=True)
class _Transfer:
    """A snapshot being sent to a peer, one piece at a time.

    Attributes:
        offset: offset of the piece in flight, which was sent at `since_s`.
    """

    snapshot: Snapshot
    offset: int = 0
    since_s: float = 0.0


@dataclass(slots=True, frozen=True)
class _Erasure:
    """An erasure of the entries up to `index`, whose segments end at `sealed_index`."""

    index: int
    sealed_index: int


class SnapshotStore:
    """Creates snapshots, compacts the log and sends snapshots to lagging peers.

    Attributes:
        erased_index: no file has an entry up to this one, or the state before it; see `erase`.
    """

    def __init__(self, raft: RaftState, snapshot: Snapshot) -> None:
        self._raft = raft
        self.latest = snapshot
        self.transfers: dict[str, _Transfer] = {}
        self._build: _Build | None = None
        self.erased_index = 0
        self._erasure: _Erasure | None = None
        self._removing = 0
        self._old: list[Snapshot] = []
        self._not_before_s = float("-inf")
        self._log_bytes = self._raft.wal.size_bytes

    # Creating.

    def maybe_create(self) -> None:
        """Start a snapshot if the log has grown enough since the last one."""
        raft = self._raft
        settings = raft.settings
        grown = raft.applied_index - self.latest.index
        if self._build is not None or raft.now_s < self._not_before_s or grown < 1:
            return
        grown_bytes = raft.wal.size_bytes - self._log_bytes
        if grown >= settings.snapshot_entries or grown_bytes >= settings.snapshot_log_bytes:
            self._create()

    def erase(self, index: int) -> None:
        """Take the next step toward an `erased_index` of `index`.

        The log continues in a new segment, and a snapshot then replaces the earlier ones. That
        needs one more entry. Peers that are still behind by then get the snapshot.
        """
        raft, erasure = self._raft, self._erasure
        if erasure is None:
            if self.erased_index < index <= min(raft.wal.durable_index, raft.applied_index):
                self._erasure = _Erasure(index, raft.wal.seal())
        elif self.latest.index <= erasure.sealed_index:
            is_idle = self._build is None and raft.now_s >= self._not_before_s
            if is_idle and raft.applied_index > erasure.sealed_index:
                self._create()
        elif raft.wal.has_sealed or self._old or self._removing:
            self.compact()  # a transfer may have needed the entries
            raft.wal.compact(raft.journal.first_index)
        else:
            self.erased_index, self._erasure = erasure.index, None

    def _create(self) -> None:
        raft = self._raft
        index = raft.applied_index
        term = raft.journal.term_at(index)
        if term is None:
            raise InvariantError(f"applied entry {index} is not in the log")
        settings = raft.settings
        salt = raft.ports.random.getrandbits(62)
        writer = SnapshotWriter(
            SnapshotHeader(
                FORMAT_VERSION,
                salt,
                settings.cluster,
                settings.group,
                index,
                term,
                dict(raft.readmitted),
            )
        )
        self._build = _Build(raft.machine.snapshot(), writer, index, term)
        self._write([Unlink(snapshot_format.BUILDING)], writer.header())

    def _write(self, before: list[Operation], data: bytes) -> None:
        build = self._build
        if build is None:
            return
        build.size_bytes += len(data)
        operations: list[Operation] = [*before, Append(snapshot_format.BUILDING, data)]
        if build.size_bytes - build.synced_bytes >= _SYNC_EVERY_BYTES:
            build.synced_bytes = build.size_bytes
            operations.append(Sync(snapshot_format.BUILDING))
        self._raft.ports.disk.submit(
            Lane.SNAPSHOT, operations, lambda error: self._on_written(build, error)
        )

    def _on_written(self, build: _Build, error: DiskError | None) -> None:
        if self._failed(build, error) or self._build is not build:
            return
        data, is_complete = bytearray(), True
        for chunk in build.chunks:
            data += build.writer.chunk(chunk)
            if len(data) >= SNAPSHOT_PIECE_BYTES:
                is_complete = False
                break
        if is_complete:
            data += build.writer.trailer()
        if build.size_bytes + len(data) > self._raft.settings.snapshot_bytes_max:
            log.error("snapshot too large: group=%s", self._raft.settings.group)
            self.abort_build()
        elif is_complete:
            self._finish(build, bytes(data))
        else:
            self._write([], bytes(data))

    def _finish(self, build: _Build, data: bytes) -> None:
        snapshot = Snapshot(build.index, build.term, build.size_bytes + len(data))
        self._raft.ports.disk.submit(
            Lane.SNAPSHOT,
            [
                Append(snapshot_format.BUILDING, data),
                Sync(snapshot_format.BUILDING),
                Rename(snapshot_format.BUILDING, snapshot.name),
                SyncDirectory(),
            ],
            lambda error: self._on_created(build, snapshot, error),
        )

    def _on_created(self, build: _Build, snapshot: Snapshot, error: DiskError | None) -> None:
        if self._failed(build, error):
            return
        if self._build is build:
            self._build = None
        self.adopt(snapshot)
        self.compact()

    def _failed(self, build: _Build, error: DiskError | None) -> bool:
        """Return whether a write failed. A full disk aborts the build; other errors halt."""
        if error is not None and _survives(self._raft, error) and self._build is build:
            self.abort_build()
        return error is not None

    def abort_build(self) -> None:
        """Abort the snapshot being built, and retry later."""
        if self.release_build():
            self._not_before_s = self._raft.now_s + _CREATE_RETRY_S
            self.remove(snapshot_format.BUILDING)

    def release_build(self) -> bool:
        """Release the state machine's snapshot iterator; return whether there was one."""
        build, self._build = self._build, None
        close = getattr(build.chunks, "close", None) if build is not None else None
        if close is not None:
            close()
        return build is not None

    def adopt(self, snapshot: Snapshot) -> None:
        """Make a durable snapshot the latest, unless it is older than the current one (H3)."""
        if snapshot.index <= self.latest.index:
            if snapshot.index < self.latest.index:
                self.remove(snapshot.name)
            else:
                self.latest = snapshot
            return
        if self.latest.index:
            self._old.append(self.latest)
        self.latest = snapshot
        self._remove_old()

    def compact(self) -> None:
        """Discard the log entries that the snapshot covers, except a tail for lagging peers."""
        raft = self._raft
        settings, index = raft.settings, self.latest.index
        keep_from = max(
            index - settings.keep_entries, raft.journal.tail_start(index, settings.keep_bytes)
        )
        if self._erasure is not None and index > self._erasure.sealed_index:
            keep_from = max(keep_from, self._erasure.sealed_index + 1)
        for transfer in self.transfers.values():
            keep_from = min(keep_from, transfer.snapshot.index)
        at = keep_from - raft.journal.first_index
        if at > 0:
            raft.journal.deleteEntriesTo(at)
        self._log_bytes = raft.wal.size_bytes

    def _remove_old(self) -> None:
        used = {transfer.snapshot for transfer in self.transfers.values()}
        for old in [old for old in self._old if old not in used]:
            self._old.remove(old)
            self.remove(old.name)

    def remove(self, name: str) -> None:
        """Delete an unused file in the background."""
        self._removing += 1
        self._raft.ports.disk.submit(Lane.SNAPSHOT, [Unlink(name)], self._on_removed)

    def _on_removed(self, error: DiskError | None) -> None:
        self._removing -= 1
        if error is not None and not isinstance(error, DiskFullError):
            self._raft.host.halt(str(error))

    # Sending.

    def send(self, peer: str) -> None:
        """Start a snapshot transfer to `peer`, or resend a piece that timed out."""
        transfer = self.transfers.get(peer)
        if transfer is None:
            transfer = self.transfers[peer] = _Transfer(self.latest)
        elif self._raft.now_s - transfer.since_s < _RESEND_S:
            return
        self._send_piece(peer, transfer)

    def _send_piece(self, peer: str, transfer: _Transfer) -> None:
        transfer.since_s = self._raft.now_s
        self._raft.ports.disk.submit_read(
            Lane.SNAPSHOT,
            transfer.snapshot.name,
            transfer.offset,
            SNAPSHOT_PIECE_BYTES,
            lambda data: self._on_piece_read(peer, transfer, data),
        )

    def _on_piece_read(self, peer: str, transfer: _Transfer, data: bytes | DiskError) -> None:
        raft = self._raft
        if self.transfers.get(peer) is not transfer or not raft.is_leader:
            return
        if not isinstance(data, bytes):
            raft.host.halt(str(data))
            return
        snapshot = transfer.snapshot
        raft.send(
            peer,
            InstallSnapshot(
                raft.term, snapshot.index, snapshot.term, snapshot.size_bytes, transfer.offset, data
            ),
        )

    def acknowledge(self, peer: str, message: InstallSnapshotReply) -> bool:
        """Send the piece that `peer` requests; return True once it has the whole snapshot."""
        transfer = self.transfers[peer]
        snapshot = transfer.snapshot
        if (
            message.index != snapshot.index
            or message.offset > snapshot.size_bytes
            or message.offset == transfer.offset
        ):
            return False  # stale or duplicate: the requested piece is already in flight
        transfer.offset = message.offset
        if message.offset < snapshot.size_bytes:
            self._send_piece(peer, transfer)
            return False
        self.stop_sending(peer)
        return True

    def stop_sending(self, peer: str) -> None:
        """End the transfer to `peer`, if any."""
        if self.transfers.pop(peer, None) is not None:
            self._remove_old()

    def stop_sending_all(self) -> None:
        """End all transfers."""
        self.transfers.clear()
        self._remove_old()


@dataclass(slots=True)
class _Incoming:
    """A snapshot being received. `busy` is set during a write or the final verification."""

    peer: str
    snapshot: Snapshot
    received: int = 0
    busy: bool = False


@dataclass(slots=True)
class _Install:
    incoming: _Incoming
    reader: SnapshotReader
    restoration: Restoration
    offset: int = 0


class SnapshotReceiver:
    """Receives, verifies and installs a snapshot on a lagging follower."""

    def __init__(self, raft: RaftState, store: SnapshotStore) -> None:
        self._raft, self._store = raft, store
        self._incoming: _Incoming | None = None

    def receive(self, peer: str, message: InstallSnapshot) -> None:
        """Handle the next piece of a snapshot."""
        raft = self._raft
        wanted = Snapshot(message.index, message.index_term, message.size_bytes)
        if wanted.index <= raft.applied_index:
            # Never move backwards (H3). Applied entries match the leader's, so acknowledge it all.
            self._reply(peer, wanted, wanted.size_bytes)
            return
        incoming = self._incoming
        if incoming is not None and incoming.busy:
            return  # the pending operation will send the response
        if incoming is None or (incoming.peer, incoming.snapshot) != (peer, wanted):
            # Each replica's file of a snapshot is different, so pieces cannot be mixed.
            incoming = self._incoming = _Incoming(peer, wanted)
        if message.offset != incoming.received:
            self._reply(peer, wanted, incoming.received)
        elif message.offset + len(message.data) > min(
            wanted.size_bytes, raft.settings.snapshot_bytes_max
        ):
            log.error("snapshot too large: group=%s from=%s", raft.settings.group, peer)
            raft.host.disconnect(peer)
        else:
            self._write_piece(incoming, message.data)

    def drop_obsolete(self) -> None:
        """Delete a partly received snapshot that log replication has overtaken."""
        incoming = self._incoming
        if incoming and not incoming.busy and incoming.snapshot.index <= self._raft.applied_index:
            self._drop(incoming)

    def _write_piece(self, incoming: _Incoming, data: bytes) -> None:
        incoming.busy = True
        operations: list[Operation] = [Append(snapshot_format.RECEIVED, data)]
        if incoming.received == 0:
            operations.insert(0, Unlink(snapshot_format.RECEIVED))
        incoming.received += len(data)
        self._raft.ports.disk.submit(
            Lane.SNAPSHOT, operations, lambda error: self._on_piece_written(incoming, error)
        )

    def _on_piece_written(self, incoming: _Incoming, error: DiskError | None) -> None:
        if self._install_failed(incoming, error):
            return
        if incoming.received < incoming.snapshot.size_bytes:
            incoming.busy = False
            self._reply(incoming.peer, incoming.snapshot, incoming.received)
            return
        snapshot = incoming.snapshot
        reader = SnapshotReader(
            self._raft.settings.cluster, self._raft.settings.group, snapshot.index, snapshot.term
        )
        self._verify(_Install(incoming, reader, self._raft.machine.restore()))

    def _verify(self, install: _Install) -> None:
        self._raft.ports.disk.submit_read(
            Lane.SNAPSHOT,
            snapshot_format.RECEIVED,
            install.offset,
            SNAPSHOT_PIECE_BYTES,
            lambda data: self._verified(install, data),
        )

    def _verified(self, install: _Install, data: bytes | DiskError) -> None:
        incoming = install.incoming
        if not isinstance(data, bytes):
            self._install_failed(incoming, data)
            return
        if self._raft.applied_index >= incoming.snapshot.index:
            self._drop(incoming)  # log replication caught up first
            return
        install.offset += len(data)
        try:
            for chunk in install.reader.feed(data):
                install.restoration.feed(chunk)
            header = install.reader.finish() if not data else None
        except CorruptSnapshotError as error:
            log.warning(
                "received snapshot is corrupt: group=%s from=%s: %s",
                self._raft.settings.group,
                incoming.peer,
                error,
            )
            self._retry_later(incoming)
            return
        if header is None:
            self._verify(install)
            return
        self._raft.ports.disk.submit(
            Lane.SNAPSHOT,
            [
                Sync(snapshot_format.RECEIVED),
                Rename(snapshot_format.RECEIVED, incoming.snapshot.name),
                SyncDirectory(),
            ],
            lambda error: self._installed(install, header, error),
        )

    def _installed(
        self, install: _Install, header: SnapshotHeader, error: DiskError | None
    ) -> None:
        raft = self._raft
        incoming, snapshot = install.incoming, install.incoming.snapshot
        if self._install_failed(incoming, error):
            return
        self._incoming = None
        if raft.applied_index >= snapshot.index:
            self._store.adopt(snapshot)
            return
        self._store.abort_build()
        install.restoration.finish()
        for node, admission in header.readmitted.items():
            raft.readmitted[node] = admission
            raft.host.readmit(node, admission)
        if raft.journal.term_at(snapshot.index) != snapshot.term:
            raft.journal.reset(snapshot.index, snapshot.term)
        # Otherwise keep the later entries, which may have been acknowledged (H3).
        raft.skip_to(snapshot.index)
        self._store.adopt(snapshot)
        self._store.compact()
        self._reply(incoming.peer, snapshot, snapshot.size_bytes)
        raft.host.wake()

    def _install_failed(self, incoming: _Incoming, error: DiskError | None) -> bool:
        if error is not None and _survives(self._raft, error):
            self._retry_later(incoming)
        return error is not None

    def _retry_later(self, incoming: _Incoming) -> None:
        """Discard the received data and request the snapshot again after a delay."""
        self._store.remove(snapshot_format.RECEIVED)

        def request_again() -> None:
            if self._incoming is incoming:
                self._incoming = None
            self._reply(incoming.peer, incoming.snapshot, 0)

        self._raft.ports.clock.call_later(_RECEIVE_RETRY_S, request_again)

    def _drop(self, incoming: _Incoming) -> None:
        if self._incoming is incoming:
            self._incoming = None
        self._store.remove(snapshot_format.RECEIVED)

    def _reply(self, peer: str, snapshot: Snapshot, offset: int) -> None:
        message = InstallSnapshotReply(self._raft.term, snapshot.index, offset)
        self._raft.host.post(peer, message, self._raft.wal.appended)


def find_latest(disk: Disk) -> Snapshot:
    """Return the newest complete snapshot, and delete older and incomplete ones."""
    names = disk.names()
    found = sorted(parsed for name in names if (parsed := snapshot_format.parse_name(name)))
    snapshot = Snapshot()
    if found:
        index, term = found[-1]
        snapshot = Snapshot(index, term, disk.size(snapshot_format.file_name(index, term)))
        disk.run([SyncDirectory()])  # make its name durable before deleting older ones
    old = [snapshot_format.file_name(*each) for each in found[:-1]]
    scratch = {snapshot_format.BUILDING, snapshot_format.RECEIVED} & set(names)
    disk.run([Unlink(name) for name in (*old, *sorted(scratch))])
    return snapshot


def restore(
    disk: Disk, snapshot: Snapshot, settings: EmbeddedSettings, machine: StateMachine
) -> SnapshotHeader:
    """Verify a snapshot and restore the state machine from it.

    Raises:
        CorruptSnapshotError: it is corrupt, so the disk counts as lost.
        DiskFullError, DiskFailedError: see `Disk`.
    """
    reader = SnapshotReader(settings.cluster, settings.group, snapshot.index, snapshot.term)
    restoration = machine.restore()
    try:
        for offset in range(0, snapshot.size_bytes, SNAPSHOT_PIECE_BYTES):
            for chunk in reader.feed(disk.read(snapshot.name, offset, SNAPSHOT_PIECE_BYTES)):
                restoration.feed(chunk)
        header = reader.finish()
        restoration.finish()
    except CorruptSnapshotError as error:
        raise CorruptSnapshotError(
            f"{snapshot.name}: {error.message}; its state is lost on this disk", field=snapshot.name
        ) from error
    return header


def align_log(entries: list[Entry], snapshot: Snapshot) -> tuple[list[Entry], bool]:
    """Return the log entries that are consistent with a snapshot, and whether to reset the log.

    A log that contains the snapshot's last entry keeps all later entries (H4). One that ends
    earlier or conflicts with it is reset.
    """
    if not snapshot.index:
        if entries and entries[0][1] != 1:
            raise CorruptLogError(
                f"the log starts at entry {entries[0][1]}, but there is no snapshot"
            )
        return entries, False
    fresh: list[Entry] = [(b"", snapshot.index, snapshot.term)]
    if not entries:
        return fresh, True
    first, last = entries[0][1], entries[-1][1]
    if first > snapshot.index + 1:
        raise CorruptLogError(
            f"the log starts at entry {first}, but the snapshot ends at {snapshot.index}"
        )
    if first == snapshot.index + 1:
        return fresh + entries, False
    if last < snapshot.index or entries[snapshot.index - first][2] != snapshot.term:
        return fresh, True
    return entries, False


def _survives(raft: RaftState, error: DiskError) -> bool:
    """Log a full disk and return True, or halt the replica for any other error."""
    if isinstance(error, DiskFullError):
        log.warning("no disk space for a snapshot: group=%s: %s", raft.settings.group, error)
        return True
    raft.host.halt(str(error))
    return False
