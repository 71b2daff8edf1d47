"""Stores and reads files under names or token lists, in the layout of `block_format`.

In addition to the client's checksums, each block is checked against its record and the whole file
against its SHA-256. That matters for token lists, because lists with a common prefix share blocks.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import BinaryIO, Final

from kvorum.client import Client, Hit, KeyExtras, MissReason, StoreResult
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    DeadlineError,
    InternalError,
    PermissionDeniedError,
    UnavailableError,
)
from kvorum.tools.errors import ConflictError, FileError, NotFoundError
from kvorum.tools.files import block_format
from kvorum.tools.files.block_format import FileRecord, TokenArray
from kvorum.tools.files.local_io import TransferProgress
from kvorum.tools.text import format_count

_READ_BYTES: Final = 1 << 20

_INCONCLUSIVE: Final = (MissReason.NODE_DOWN, MissReason.TIMEOUT, MissReason.DENIED)
"""Miss reasons that do not show whether a block exists."""


class ChainClient:
    """Stores, looks up and fetches whole chains, turning short results into errors."""

    def __init__(self, client: Client, timeout_s: float, extras: KeyExtras | None = None) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._extras = extras

    def store(
        self, tokens: TokenArray, blocks: Sequence[bytes] | Sequence[memoryview], *, overwrite: bool
    ) -> StoreResult:
        """Store every block of `tokens`."""
        return self._client.store(
            tokens, blocks, extras=self._extras, overwrite=overwrite, deadline_s=self._timeout_s
        )

    def find(self, tokens: TokenArray) -> Hit:
        """Return the stored prefix of `tokens`, which may be empty."""
        return self._client.lookup(tokens, extras=self._extras, budget_s=self._timeout_s)

    def lookup(self, tokens: TokenArray, count: int) -> Hit:
        """Return a hit of at least `count` blocks.

        Raises:
            NotFoundError: fewer are stored.
            KvorumError: the cluster is unavailable.
        """
        hit = self.find(tokens)
        if len(hit.blocks) < count:
            raise miss_error(hit.reason, blocks_there(len(hit.blocks), count))
        return hit

    def fetch(self, hit: Hit, count: int, into: memoryview | None = None) -> list[memoryview]:
        """Return at least `count` blocks of a hit.

        Raises:
            NotFoundError: fewer arrived intact.
            KvorumError: the cluster is unavailable.
        """
        fetched = self._client.fetch(hit, into=into, deadline_s=self._timeout_s)
        if len(fetched.blocks) < count:
            raise miss_error(
                fetched.reason, f"{len(fetched.blocks)} of {format_count(count, 'block')} arrived"
            )
        return list(fetched.blocks)

    def fetch_into(self, tokens: TokenArray, into: memoryview) -> None:
        """Fetch every block of `tokens` into a buffer of exactly their size.

        Raises:
            NotFoundError: a block is missing.
            ChecksumError: the blocks have another size.
            KvorumError: the cluster is unavailable.
        """
        count = block_format.full_blocks(tokens)
        hit = self.lookup(tokens, count)
        size = sum(block.size_bytes for block in hit.blocks)
        if size != into.nbytes:
            raise ChecksumError(
                f"the blocks have {size} bytes", field="payload", limit=f"{into.nbytes} bytes"
            )
        self.fetch(hit, count, into)


def blocks_there(found: int, wanted: int) -> str:
    """Format how many blocks were found."""
    return f"{found} of {format_count(wanted, 'block')} found"


def miss_error(reason: MissReason | None, what: str) -> Exception:
    """Return the error for a miss reason."""
    match reason:
        case MissReason.NODE_DOWN:
            return UnavailableError(f"{what}: no replica of the next block is reachable")
        case MissReason.TIMEOUT:
            return DeadlineError(f"{what}: the next block timed out", field="--timeout")
        case MissReason.DENIED:
            return PermissionDeniedError(f"{what}: access to the namespace was denied")
        case _:
            return NotFoundError(what, reason=reason.name if reason is not None else "")


def measure(file: io.BufferedIOBase, limit: int) -> FileRecord:
    """Hash a file and rewind it; return its record."""
    size = file.seek(0, io.SEEK_END)
    block_format.check_file_size(size, limit)
    file.seek(0)
    digest = hashlib.sha256()
    size = 0
    while chunk := file.read(_READ_BYTES):
        digest.update(chunk)
        size += len(chunk)
        block_format.check_file_size(size, limit)
    file.seek(0)
    return FileRecord(digest.digest(), size)


def check_unchanged(record: FileRecord, digest: hashlib._Hash) -> None:
    """Raise `FileError` if the stored bytes differ from those that were hashed first."""
    if digest.digest() != record.sha256:
        raise changed()


def changed() -> FileError:
    """Return the error for a file that changed between two reads."""
    return FileError("the file changed while it was being read", field="FILE")


def check_content(record: FileRecord, digest: hashlib._Hash) -> None:
    """Raise `ChecksumError` if the fetched bytes do not have the record's SHA-256."""
    if digest.digest() != record.sha256:
        raise ChecksumError(
            f"SHA-256 mismatch: expected {record.sha256.hex()}, got {digest.hexdigest()}",
            field="payload",
        )


@dataclass(slots=True)
class FileStoreResult:
    """The block counts of a stored file, and the zones that acknowledged any block."""

    record: FileRecord
    blocks: int = 0
    stored: int = 0
    already_stored: int = 0
    zones: set[str] = field(default_factory=set)

    def add(self, result: StoreResult, blocks: int) -> None:
        """Count one store of the client.

        Raises:
            KvorumError: a block was refused.
        """
        for error in result.errors:
            raise error
        if result.stored + result.already_stored != blocks:
            raise InternalError(f"expected results for {blocks} blocks, got {result}")
        self.blocks += blocks
        self.stored += result.stored
        self.already_stored += result.already_stored
        self.zones.update(result.zones)


class FileStore:
    """Stores and reads files under names; `timeout_s` applies per call, that is, per extent."""

    def __init__(self, client: Client, timeout_s: float, transfer: TransferProgress) -> None:
        self._chains = ChainClient(client, timeout_s)
        self._transfer = transfer

    def put(self, name: str, file: io.BufferedIOBase, *, overwrite: bool) -> FileStoreResult:
        """Store a seekable file under a name, atomically.

        Raises:
            ConflictError: the name holds another file, and `overwrite` is False.
            FileError: the file changed meanwhile.
            ArenaFullError: the file does not fit.
            KvorumError: a block was refused, or the cluster is unavailable.
        """
        tokens = block_format.name_tokens(name)
        record = measure(file, block_format.FILE_BYTES_MAX)
        outcome = FileStoreResult(record)
        if not overwrite:
            self._check_free(name, tokens, record)
        self._transfer.begin(record.size)
        if record.size <= block_format.INLINE_BYTES_MAX:
            record = FileRecord(record.sha256, record.size, 0, 1)
            content = file.read()
            check_unchanged(record, hashlib.sha256(content))
            block = record.pack(content)
        else:
            self._put_extents(record, file, outcome)
            block = record.pack()
        result = self._chains.store(tokens, [block], overwrite=overwrite)
        outcome.add(result, 1)
        if result.already_stored and not overwrite:
            self._check_free(name, tokens, record)
        self._transfer.advance(record.size if record.shares else 0)
        return outcome

    def _check_free(self, name: str, tokens: TokenArray, record: FileRecord) -> None:
        """Raise `ConflictError` if the replicas currently hold another file under the name."""
        try:
            held, _ = self.read_record(tokens)
        except NotFoundError:
            return
        if not held.same_file(record):
            raise ConflictError(
                f"{name!r} holds another file, of {held.size} bytes",
                hint="--overwrite replaces it",
                field="--name",
            )

    def _put_extents(
        self, record: FileRecord, file: io.BufferedIOBase, outcome: FileStoreResult
    ) -> None:
        buffer = memoryview(bytearray(block_format.EXTENT_BYTES))
        digest = hashlib.sha256()
        for extent, size in enumerate(block_format.extent_sizes(record.size)):
            data = buffer[:size]
            if file.readinto(data) != size:
                raise changed()
            digest.update(data)
            blocks = block_format.cut(data, block_format.BLOCK_BYTES)
            tokens = block_format.extent_tokens(record.sha256, extent, size)
            outcome.add(self._chains.store(tokens, blocks, overwrite=False), len(blocks))
            self._transfer.advance(size)
        check_unchanged(record, digest)
        self._check_kept(record)

    def _check_kept(self, record: FileRecord) -> None:
        """Check that storing the end of a file did not evict its beginning.

        Raises:
            ArenaFullError: blocks were evicted.
            KvorumError: the cluster is unavailable.
        """
        kept = wanted = 0
        for extent, size in enumerate(block_format.extent_sizes(record.size)):
            tokens = block_format.extent_tokens(record.sha256, extent, size)
            count = block_format.full_blocks(tokens)
            hit = self._chains.find(tokens)
            if len(hit.blocks) < count and hit.reason in _INCONCLUSIVE:
                raise miss_error(hit.reason, "cannot verify that all blocks were kept")
            kept += len(hit.blocks)
            wanted += count
        if kept < wanted:
            raise ArenaFullError(
                f"{kept} of {wanted} blocks were kept: the cluster has no room for the file",
                field="FILE",
            )

    def get(self, name: str, out: BinaryIO) -> FileRecord:
        """Write the file stored under `name` to `out`; discard the output after an error.

        Raises:
            NotFoundError: the name or one of its blocks is missing.
            ChecksumError: the content is corrupt.
            KvorumError: the cluster is unavailable.
        """
        try:
            record, content = self.read_record(block_format.name_tokens(name))
        except NotFoundError as error:
            raise NotFoundError(f"file {name!r} not found", reason=error.reason) from error
        self._transfer.begin(record.size)
        digest = hashlib.sha256()
        if record.shares:
            self._take(content, digest, out)
        else:
            buffer = memoryview(bytearray(min(record.size, block_format.EXTENT_BYTES)))
            for extent, size in enumerate(block_format.extent_sizes(record.size)):
                data = buffer[:size]
                self._chains.fetch_into(
                    block_format.extent_tokens(record.sha256, extent, size), data
                )
                self._take(data, digest, out)
        check_content(record, digest)
        return record

    def _take(self, data: memoryview, digest: hashlib._Hash, out: BinaryIO) -> None:
        digest.update(data)
        out.write(data)
        self._transfer.advance(data.nbytes)

    def read_record(self, tokens: TokenArray) -> tuple[FileRecord, memoryview]:
        """Return a name's record and the content that is stored inline.

        Raises:
            NotFoundError: nothing is stored there.
            ChecksumError: the block is not a name record.
        """
        hit = self._chains.lookup(tokens, 1)
        (block,) = self._chains.fetch(hit, 1)
        record, content = FileRecord.unpack(block)
        whole = record.shares == 1 and content.nbytes == record.size
        in_extents = record.shares == 0 and not content.nbytes
        if record.index or not (whole or in_extents):
            raise ChecksumError("the block is not a name record", field="payload")
        return record, content


class TokenStore:
    """Stores and reads files under token lists."""

    def __init__(
        self,
        client: Client,
        timeout_s: float,
        transfer: TransferProgress,
        extras: KeyExtras | None = None,
    ) -> None:
        self._chains = ChainClient(client, timeout_s, extras)
        self._transfer = transfer

    def put(self, tokens: TokenArray, file: io.BufferedIOBase) -> FileStoreResult:
        """Store a seekable file in the full blocks of a token list.

        Raises:
            ConflictError: a block of the list holds other data.
            FileError: the file changed meanwhile.
            KvorumError: a block was refused, or the cluster is unavailable.
        """
        count = block_format.full_blocks(tokens)
        record = measure(file, block_format.TOKEN_FILE_BYTES_MAX)
        content = file.read()
        check_unchanged(record, hashlib.sha256(content))
        blocks = block_format.shares(memoryview(content), record.sha256, count)
        outcome = FileStoreResult(record)
        self._check_prefix(tokens, blocks)
        outcome.add(self._chains.store(tokens, blocks, overwrite=False), count)
        if outcome.already_stored:
            self._check_prefix(tokens, blocks)
        self._transfer.advance(record.size)
        return outcome

    def _check_prefix(self, tokens: TokenArray, blocks: Sequence[bytes]) -> None:
        """Check that the stored prefix of the list equals `blocks`."""
        hit = self._chains.find(tokens)
        if not hit:
            return
        for index, block in enumerate(self._chains.fetch(hit, len(hit.blocks))):
            if block != blocks[index]:
                raise ConflictError(
                    f"block {index} of the token list already holds other data",
                    field="--tokens",
                )

    def get(self, tokens: TokenArray, out: BinaryIO) -> tuple[FileRecord, int]:
        """Write the file under a prefix of `tokens` to `out`; return its record and token count.

        Raises:
            NotFoundError: the file is missing or incomplete.
            ChecksumError: the blocks do not belong to one file.
            KvorumError: the cluster is unavailable.
        """
        block_format.full_blocks(tokens)
        hit = self._chains.lookup(tokens, 1)
        blocks = self._chains.fetch(hit, len(hit.blocks))
        first, _ = FileRecord.unpack(blocks[0])
        if not first.shares:
            raise ChecksumError("block 0 holds no share of a file", field="payload")
        if first.shares > len(blocks):
            raise miss_error(hit.reason, blocks_there(len(blocks), first.shares))
        digest = hashlib.sha256()
        for index, block in enumerate(blocks[: first.shares]):
            record, share = FileRecord.unpack(block)
            if record != FileRecord(first.sha256, first.size, index, first.shares):
                raise ChecksumError(f"block {index} belongs to another file", field="payload")
            digest.update(share)
            out.write(share)
            self._transfer.advance(share.nbytes)
        check_content(first, digest)
        return first, first.shares * block_format.BLOCK_TOKENS
