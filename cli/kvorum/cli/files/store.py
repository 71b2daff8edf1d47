"""Files under names: stores and reads them in the form of `kvorum.cli.files.block_format`.

A file is read whole or not at all: its blocks are checked against their record and the whole
against its SHA-256, over and above the checksums of the client.

Files under token lists: a share of the file in each full block of the list.

Lists that begin alike share blocks, so every share is checked against the record in front of it,
and the whole against its SHA-256.

Chains of blocks through one client: whole answers, or the error that says what is missing.

Contents of files: measured before they are stored, compared when they are stored and read.

Stored: what the store of a file came to.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import BinaryIO, Final

from kvorum.cli.errors import ConflictError, FileError, NotFoundError
from kvorum.cli.files import block_format
from kvorum.cli.files.block_format import FileRecord, TokenArray
from kvorum.cli.files.local_io import TransferProgress
from kvorum.cli.output import format_count
from kvorum.client import Client, Hit, KeyExtras, MissReason, StoreResult
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    DeadlineError,
    InternalError,
    PermissionDeniedError,
    UnavailableError,
)

_READ_BYTES: Final = 1 << 20

_UNASKED: Final = (MissReason.NODE_DOWN, MissReason.TIMEOUT, MissReason.DENIED)
"""Reasons why a lookup that found too little says nothing about the rest."""


class ChainClient:
    """Stores, looks up and fetches chains of a namespace of files.

    Args:
        client: connected to a namespace with `filechain.FINGERPRINT`.
        timeout_s: seconds that each call may take.
        extras: further inputs to the keys.
    """

    def __init__(self, client: Client, timeout_s: float, extras: KeyExtras | None = None) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._extras = extras

    def store(
        self, tokens: TokenArray, blocks: Sequence[bytes] | Sequence[memoryview], *, overwrite: bool
    ) -> StoreResult:
        """Store every block of `tokens`; the result says what became of each."""
        return self._client.store(
            tokens, blocks, extras=self._extras, overwrite=overwrite, deadline_s=self._timeout_s
        )

    def find(self, tokens: TokenArray) -> Hit:
        """Return the prefix of `tokens` that is there, which may be none."""
        return self._client.lookup(tokens, extras=self._extras, budget_s=self._timeout_s)

    def lookup(self, tokens: TokenArray, count: int) -> Hit:
        """Return a hit of at least `count` blocks.

        Raises:
            NotFoundError: fewer are there.
            KvorumError: the cluster could not be asked.
        """
        hit = self.find(tokens)
        if len(hit.blocks) < count:
            raise miss_error(hit.reason, blocks_there(len(hit.blocks), count))
        return hit

    def fetch(self, hit: Hit, count: int) -> list[memoryview]:
        """Return the blocks of a hit, at least `count` of them.

        Raises:
            NotFoundError: fewer arrived intact.
            KvorumError: the cluster could not be asked.
        """
        fetched = self._client.fetch(hit, deadline_s=self._timeout_s)
        if len(fetched.blocks) < count:
            raise miss_error(
                fetched.reason, f"{len(fetched.blocks)} of {format_count(count, 'block')} arrived"
            )
        return list(fetched.blocks)

    def fetch_into(self, tokens: TokenArray, into: memoryview) -> None:
        """Fetch every block of `tokens` into one buffer that they fill exactly.

        Raises:
            NotFoundError: a block is missing.
            ChecksumError: the blocks are of another size.
            KvorumError: the cluster could not be asked.
        """
        count = block_format.full_blocks(tokens)
        hit = self.lookup(tokens, count)
        size = sum(block.size_bytes for block in hit.blocks)
        if size != into.nbytes:
            raise ChecksumError(
                f"the blocks have {size} bytes", field="payload", limit=f"{into.nbytes} bytes"
            )
        fetched = self._client.fetch(hit, into=into, deadline_s=self._timeout_s)
        if len(fetched.blocks) < count:
            raise miss_error(
                fetched.reason, f"{len(fetched.blocks)} of {format_count(count, 'block')} arrived"
            )


def blocks_there(found: int, wanted: int) -> str:
    """Say how many of the blocks that were looked for are there."""
    return f"{found} of {format_count(wanted, 'block')} {'is' if wanted == 1 else 'are'} there"


def miss_error(reason: MissReason | None, what: str) -> Exception:
    """Return the error for blocks that are not there, by the reason why."""
    match reason:
        case MissReason.NODE_DOWN:
            return UnavailableError(f"{what}: no node that should hold the next could be reached")
        case MissReason.TIMEOUT:
            return DeadlineError(f"{what}: the next did not come in time", field="--timeout")
        case MissReason.DENIED:
            return PermissionDeniedError(f"{what}: the credentials do not open the namespace")
        case _:
            return NotFoundError(what, reason=reason.name if reason is not None else "")


def measure(file: io.BufferedIOBase, limit: int) -> FileRecord:
    """Return the record of a file, rewound; reads it once."""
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


def read_into(file: io.BufferedIOBase, data: memoryview) -> int:
    """Fill `data` from the file; return how many bytes there were."""
    done = 0
    while done < data.nbytes and (count := file.readinto(data[done:])):
        done += count
    return done


def check_unchanged(record: FileRecord, digest: hashlib._Hash) -> None:
    """Check that what was read to be stored is what was measured.

    Raises:
        FileError: it is not.
    """
    if digest.digest() != record.sha256:
        raise changed()


def changed() -> FileError:
    """Return the error for a file that was another one when it was read again."""
    return FileError("the file changed while it was being read", field="FILE")


def check_content(record: FileRecord, digest: hashlib._Hash) -> None:
    """Check that what arrived is the file.

    Raises:
        ChecksumError: it is not.
    """
    if digest.digest() != record.sha256:
        raise ChecksumError(
            "the bytes that arrived are not those of the file", field="payload", limit="SHA-256"
        )


@dataclass(slots=True)
class FileStoreResult:
    """What a store came to.

    Attributes:
        record: what was stored.
        blocks: blocks of the file.
        stored: blocks that were new.
        already_stored: blocks that were there already.
        zones: zones that acknowledged at least one block.
    """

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
            raise InternalError(f"a store of {blocks} blocks answered {result}")
        self.blocks += blocks
        self.stored += result.stored
        self.already_stored += result.already_stored
        self.zones.update(result.zones)


class FileStore:
    """Stores and reads files under names.

    Args:
        client: connected to a namespace with `filechain.FINGERPRINT`.
        timeout_s: seconds that each call may take; a large file takes one for every 64 MiB.
        transfer: told how it goes.
    """

    def __init__(self, client: Client, timeout_s: float, transfer: TransferProgress) -> None:
        self._chains = ChainClient(client, timeout_s)
        self._transfer = transfer

    def put(self, name: str, file: io.BufferedIOBase, *, overwrite: bool) -> FileStoreResult:
        """Store a seekable file under a name; a reader sees the old file or all of the new one.

        Raises:
            ConflictError: the name holds another file, and `overwrite` is False.
            FileError: the file changed meanwhile.
            ArenaFullError: the cluster did not keep all of it.
            KvorumError: the cluster refused a block, or is not there.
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
        """Check that a name holds nothing or the same file, as far as the replicas know by now.

        Raises:
            ConflictError: it holds another file.
        """
        try:
            held, _ = self.read_record(tokens)
        except NotFoundError:
            return
        if not held.same_file(record):
            raise ConflictError(
                f"{name!r} holds another file, of {held.size} bytes; --overwrite replaces it",
                field="--name",
            )

    def _put_extents(
        self, record: FileRecord, file: io.BufferedIOBase, outcome: FileStoreResult
    ) -> None:
        buffer = memoryview(bytearray(block_format.EXTENT_BYTES))
        digest = hashlib.sha256()
        for extent, size in enumerate(block_format.extent_sizes(record.size)):
            data = buffer[:size]
            if read_into(file, data) != size:
                raise changed()
            digest.update(data)
            blocks = block_format.cut(data, block_format.BLOCK_BYTES)
            tokens = block_format.extent_tokens(record.sha256, extent, size)
            outcome.add(self._chains.store(tokens, blocks, overwrite=False), len(blocks))
            self._transfer.advance(size)
        check_unchanged(record, digest)
        self._check_kept(record)

    def _check_kept(self, record: FileRecord) -> None:
        """Check that the end of a file did not push out its beginning.

        Raises:
            ArenaFullError: blocks are gone already.
            KvorumError: the cluster could not be asked.
        """
        kept = wanted = 0
        for extent, size in enumerate(block_format.extent_sizes(record.size)):
            tokens = block_format.extent_tokens(record.sha256, extent, size)
            count = block_format.full_blocks(tokens)
            hit = self._chains.find(tokens)
            if len(hit.blocks) < count and hit.reason in _UNASKED:
                raise miss_error(hit.reason, "whether all blocks were kept is not known")
            kept += len(hit.blocks)
            wanted += count
        if kept < wanted:
            raise ArenaFullError(
                f"{kept} of {wanted} blocks were kept: the cluster has no room for the file",
                field="FILE",
            )

    def get(self, name: str, out: BinaryIO) -> FileRecord:
        """Write the file stored under `name` to `out`; on any error what was written is void.

        Raises:
            NotFoundError: the name or a block of its file is not there.
            ChecksumError: the bytes are not the file's.
            KvorumError: the cluster is not there.
        """
        try:
            record, content = self.read_record(block_format.name_tokens(name))
        except NotFoundError as error:
            raise NotFoundError(f"there is no file {name!r}", reason=error.reason) from error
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
        """Return the record of a name, and the file's bytes if they lie beside it.

        Raises:
            NotFoundError: nothing is stored there.
            ChecksumError: what is stored is no record of a name.
        """
        hit = self._chains.lookup(tokens, 1)
        (block,) = self._chains.fetch(hit, 1)
        record, content = FileRecord.unpack(block)
        whole = record.shares == 1 and content.nbytes == record.size
        in_extents = record.shares == 0 and not content.nbytes
        if record.index or not (whole or in_extents):
            raise ChecksumError("the block holds no record of a name", field="payload")
        return record, content


class TokenStore:
    """Stores and reads files under token lists.

    Args:
        client: connected to a namespace with `filechain.FINGERPRINT`.
        timeout_s: seconds that each call may take.
        transfer: told how it goes.
        extras: further inputs to the keys.
    """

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
            ConflictError: a block of the list holds something else. Blocks of tokens never change.
            FileError: the file changed meanwhile.
            KvorumError: the cluster refused a block, or is not there.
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
        """Check that what the cache holds of the list is what would be stored."""
        hit = self._chains.find(tokens)
        if not hit:
            return
        for index, block in enumerate(self._chains.fetch(hit, len(hit.blocks))):
            if block != blocks[index]:
                raise ConflictError(
                    f"block {index} of the token list holds something else already",
                    field="--tokens",
                )

    def get(self, tokens: TokenArray, out: BinaryIO) -> tuple[FileRecord, int]:
        """Write the file stored under a prefix of `tokens` to `out`.

        Returns:
            Its record, and how many tokens name it.

        Raises:
            NotFoundError: no file is there, or not all of it.
            ChecksumError: the blocks are not those of one file.
            KvorumError: the cluster is not there.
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
