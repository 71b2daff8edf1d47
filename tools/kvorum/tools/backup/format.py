"""The files of a backup: a catalog, the control state, pages of entries, and a manifest.

The manifest lists the others' digests. It is written last, so a backup without one is incomplete.
See docs/guides/backup.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Annotated, Final

import msgspec
from google.protobuf.message import DecodeError

from kvorum.tools.backup.storage import Storage
from kvorum.tools.errors import CommandError, FileError
from kvorum.tools.text import format_count, format_size
from kvorum.v1.backup_pb2 import Catalog, ControlPage, EntryChunk

FORMAT: Final = 2
_READ_FORMATS: Final = (1, FORMAT)
"""Format 1 has no control state."""
MANIFEST: Final = "manifest.json"
CATALOG: Final = "catalog.pb"
CONTROL: Final = "control.pb"
MANIFEST_BYTES_MAX: Final = 256 << 20
"""Size of a backup's manifest, which is enough for two million pages."""
MISSING_LISTED_MAX: Final = 1_000
"""Missing entries that a backup's manifest lists by name."""

_MISSING_SHOWN: Final = 10
_LENGTH_BYTES: Final = 4


class DamagedBackupError(CommandError):
    """The backup is incomplete or corrupt."""

    code = "CHECKSUM"


class LaterFormatError(FileError):
    """The backup is from a later release."""


class File(msgspec.Struct, frozen=True):
    """One file of a backup."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]+\.pb\Z")]
    size_bytes: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


class Survivor(msgspec.Struct, frozen=True):
    """A replica that was read without a quorum, and when it last had a leader, if known."""

    shard: int
    node: str
    current_at: str | None


class Summary(msgspec.Struct, kw_only=True):
    """What a backup contains and lacks.

    Attributes:
        started_at, finished_at: in ISO 8601.
        revision: at least every version in the backup.
        has_control: whether it has the prices, the usage and the other control state.
        from_survivors: whether it was taken without a quorum.
        lost_slots: slots of which no replica survived.
        missing: entries whose payload no reachable zone held.
        missing_entries: the first of them.
    """

    cluster: str
    started_at: str
    finished_at: str = ""
    tenants: int = 0
    namespaces: int = 0
    blocks: int = 0
    named_values: int = 0
    size_bytes: int = 0
    revision: Annotated[int, msgspec.Meta(ge=0, lt=2**62)] = 0
    has_control: bool = False
    from_survivors: bool = False
    survivors: list[Survivor] = []
    lost_slots: int = 0
    missing: int = 0
    missing_entries: list[str] = []

    def contents(self) -> str:
        """Return one line of counts."""
        counts = (
            format_count(self.tenants, "tenant"),
            format_count(self.namespaces, "namespace"),
            format_count(self.blocks, "strong block"),
            format_count(self.named_values, "named value"),
            format_size(self.size_bytes),
        )
        return f"cluster {self.cluster} at {self.started_at}: {', '.join(counts)}"

    def losses(self) -> list[str]:
        """Return one line for each kind of data that is or may be lost."""
        lines = []
        if not self.has_control:
            lines.append("not in this backup: prices, usage, the hot pool, policies and audits")
        for one in self.survivors:
            since = one.current_at or "it lost contact with its group"
            lines.append(
                f"may be lost: writes and deletes in shard {one.shard} that {one.node} had not "
                f"applied, from shortly before {since}"
            )
        if self.from_survivors:
            lines.append("may be lost: the last changes of namespaces, quotas, tenants and billing")
        if self.lost_slots:
            lines.append(f"lost: everything in {self.lost_slots} slots, which have no survivor")
        if self.missing:
            shown = ", ".join(self.missing_entries[:_MISSING_SHOWN])
            lines.append(f"lost: {self.missing} entries whose payload no zone holds: {shown}")
        return lines


class Manifest(msgspec.Struct):
    """The index of a backup."""

    summary: Summary
    catalog: File
    pages: list[File]
    control: File | None = None

    def files(self) -> list[File]:
        """Return all files but the manifest itself."""
        control = [] if self.control is None else [self.control]
        return [self.catalog, *control, *self.pages]


class _Envelope(msgspec.Struct):
    format: int
    sha256: str
    backup: msgspec.Raw


def write_file(storage: Storage, name: str, data: bytes) -> File:
    """Write a file and return its entry for the manifest."""
    storage.write(name, data)
    return File(name, len(data), hashlib.sha256(data).hexdigest())


def read_file(storage: Storage, file: File) -> bytes:
    """Return a file's verified contents, or raise `DamagedBackupError`."""
    data = storage.read(file.name, file.size_bytes + 1)
    if data is None:
        raise DamagedBackupError(f"the backup is incomplete: {file.name} is missing")
    if hashlib.sha256(data).hexdigest() != file.sha256:
        raise DamagedBackupError(f"the backup is corrupt: SHA-256 mismatch in {file.name}")
    return data


def write_manifest(storage: Storage, manifest: Manifest) -> None:
    """Complete a backup."""
    body = msgspec.json.encode(manifest)
    envelope = _Envelope(FORMAT, hashlib.sha256(body).hexdigest(), msgspec.Raw(body))
    storage.write(MANIFEST, msgspec.json.encode(envelope) + b"\n")


def read_manifest(storage: Storage) -> Manifest:
    """Return the verified manifest.

    Raises:
        FileError: there is no backup.
        LaterFormatError: it is from a later release.
        DamagedBackupError: the backup is incomplete, or the manifest is corrupt.
    """
    data = storage.read(MANIFEST, MANIFEST_BYTES_MAX)
    if data is None:
        if storage.is_empty():
            raise FileError("there is no backup at this location", field="LOCATION")
        raise DamagedBackupError(f"the backup is incomplete: {MANIFEST} is missing")
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.format not in _READ_FORMATS:
            raise LaterFormatError(
                f"unsupported backup format {envelope.format}", limit=str(FORMAT)
            )
        if hashlib.sha256(envelope.backup).hexdigest() != envelope.sha256:
            raise DamagedBackupError(f"the backup is corrupt: SHA-256 mismatch in {MANIFEST}")
        return msgspec.json.decode(envelope.backup, type=Manifest)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedBackupError(f"the backup is corrupt: {MANIFEST}: {error}") from error


def read_catalog(storage: Storage, manifest: Manifest) -> Catalog:
    """Return the verified catalog."""
    try:
        return Catalog.FromString(read_file(storage, manifest.catalog))
    except DecodeError as error:
        raise DamagedBackupError(f"the backup is corrupt: cannot decode {CATALOG}") from error


def read_control(storage: Storage, file: File) -> ControlPage:
    """Return the verified control state."""
    try:
        return ControlPage.FromString(read_file(storage, file))
    except DecodeError as error:
        raise DamagedBackupError(f"the backup is corrupt: cannot decode {CONTROL}") from error


def verify(storage: Storage, manifest: Manifest) -> None:
    """Read every file, and raise `DamagedBackupError` for the first that is missing or corrupt."""
    for file in manifest.files():
        read_file(storage, file)


def encode_page(chunks: Iterable[EntryChunk]) -> bytes:
    """Encode chunks, each after its length."""
    encoded = (chunk.SerializeToString() for chunk in chunks)
    return b"".join(len(one).to_bytes(_LENGTH_BYTES, "little") + one for one in encoded)


def decode_page(data: bytes) -> Iterator[list[EntryChunk]]:
    """Yield the chunks of each block or named value of a page."""
    at, chunks = 0, list[EntryChunk]()
    while at < len(data):
        start = at + _LENGTH_BYTES
        at = start + int.from_bytes(data[at:start], "little")
        try:
            chunk = EntryChunk.FromString(data[start:at])
        except DecodeError as error:
            raise DamagedBackupError("the backup is corrupt: cannot decode a page") from error
        if chunks and chunk.HasField("entry") and not chunk.entry.part:
            yield chunks
            chunks = []
        chunks.append(chunk)
    if chunks:
        yield chunks
