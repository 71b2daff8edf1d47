"""A file is read completely or not at all, whatever the cache holds.

Method: a dictionary in place of the cluster, so that a test can damage what lies in it.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from kvorum.client import Client, MissReason
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    DeadlineError,
    PermissionDeniedError,
    UnavailableError,
)
from kvorum.tools.errors import ConflictError, FileError, NotFoundError
from kvorum.tools.files import block_format
from kvorum.tools.files.block_format import BLOCK_TOKENS, FileRecord, TokenArray
from kvorum.tools.files.local_io import TransferProgress
from kvorum.tools.files.store import FileStore, TokenStore, miss_error

BLOCK_BYTES = 1_024
EXTENT_BYTES = block_format.EXTENT_BLOCKS * BLOCK_BYTES
INLINE_BYTES_MAX = 1_000
LARGE = EXTENT_BYTES + 5
TOKENS = np.arange(3 * BLOCK_TOKENS, dtype=np.uint32)


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BLOCK_BYTES", "EXTENT_BYTES", "INLINE_BYTES_MAX"):
        monkeypatch.setattr(block_format, name, globals()[name])


class FakeClient:
    """A fake client on a dictionary of prefixes that keeps at most `capacity` blocks."""

    def __init__(self, capacity: int = 1_000) -> None:
        self.held: dict[bytes, bytes] = {}
        self.capacity = capacity

    def _keys(self, tokens: TokenArray) -> list[bytes]:
        ends = range(BLOCK_TOKENS, tokens.size + 1, BLOCK_TOKENS)
        return [tokens[:end].tobytes() for end in ends]

    def lookup(self, tokens: TokenArray, **_: float) -> Any:
        found: list[Any] = []
        for index, key in enumerate(self._keys(tokens)):
            if key not in self.held:
                return SimpleNamespace(blocks=found, reason=MissReason.EVICTED)
            size = len(self.held[key])
            found.append(SimpleNamespace(index=index, size_bytes=size, key=key))
        return SimpleNamespace(blocks=found, reason=None) if found else EmptyHit()

    def fetch(self, hit: Any, into: memoryview | None = None, **_: float) -> Any:
        blocks = [memoryview(self.held[block.key]) for block in hit.blocks]
        if into is not None:
            into[:] = b"".join(blocks)
        return SimpleNamespace(blocks=blocks, reason=None)

    def store(
        self, tokens: TokenArray, kv: Sequence[bytes], *, overwrite: bool = False, **_: float
    ) -> Any:
        stored = 0
        for key, block in zip(self._keys(tokens), kv, strict=True):
            if overwrite or key not in self.held:
                self.held[key] = bytes(block)
                stored += 1
        while len(self.held) > self.capacity:
            del self.held[next(iter(self.held))]
        already = len(kv) - stored
        return SimpleNamespace(errors=[], stored=stored, already_stored=already, zones=("a",))


@dataclass
class EmptyHit:
    """An empty hit."""

    blocks: tuple[()] = ()
    reason: MissReason = MissReason.NEVER_STORED

    def __bool__(self) -> bool:
        return False


def store_of(blocks: FakeClient) -> FileStore:
    return FileStore(cast("Client", blocks), 1.0, TransferProgress("test"))


def tokens_of(blocks: FakeClient) -> TokenStore:
    return TokenStore(cast("Client", blocks), 1.0, TransferProgress("test"))


def content_of(size: int, seed: int = 0) -> bytes:
    return np.random.default_rng(seed).bytes(size)


def get(blocks: FakeClient, name: str) -> bytes:
    out = io.BytesIO()
    store_of(blocks).get(name, out)
    return out.getvalue()


@pytest.mark.parametrize("size", [0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, LARGE])
def test_file_round_trips(size: int) -> None:
    blocks, content = FakeClient(), content_of(size)
    outcome = store_of(blocks).put("n", io.BytesIO(content), overwrite=False)
    assert outcome.stored == outcome.blocks == len(blocks.held)
    assert get(blocks, "n") == content


@pytest.mark.parametrize("size", [100, LARGE])
def test_corrupt_block_fails_the_get(size: int) -> None:
    blocks = FakeClient()
    store_of(blocks).put("n", io.BytesIO(content_of(size)), overwrite=False)
    key = next(iter(blocks.held))
    blocks.held[key] = blocks.held[key][:-1] + bytes([blocks.held[key][-1] ^ 1])
    with pytest.raises(ChecksumError):
        get(blocks, "n")


def test_block_of_the_wrong_size_fails_the_get() -> None:
    blocks = FakeClient()
    store_of(blocks).put("n", io.BytesIO(content_of(LARGE)), overwrite=False)
    key = next(iter(blocks.held))
    blocks.held[key] += b"x"
    with pytest.raises(ChecksumError, match="bytes"):
        get(blocks, "n")


@pytest.mark.parametrize(
    "block",
    [
        b"junk",
        FileRecord(b"s" * 32, 5, 0, 1).pack(b"four"),
        FileRecord(b"s" * 32, 5, 1, 1).pack(b"12345"),
        FileRecord(b"s" * 32, 5, 0, 0).pack(b"12345"),
    ],
)
def test_invalid_name_record_is_rejected(block: bytes) -> None:
    blocks = FakeClient()
    blocks.store(block_format.name_tokens("n"), [block])
    with pytest.raises(ChecksumError, match=r"no.*record"):
        get(blocks, "n")


def test_a_lost_block_is_a_miss_with_its_reason() -> None:
    blocks = FakeClient()
    store_of(blocks).put("n", io.BytesIO(content_of(LARGE)), overwrite=False)
    del blocks.held[list(blocks.held)[3]]
    with pytest.raises(NotFoundError, match="3 of 16 blocks found") as caught:
        get(blocks, "n")
    assert caught.value.reason == "EVICTED"


def test_existing_file_is_replaced_only_with_overwrite() -> None:
    blocks, old, new = FakeClient(), content_of(10, 1), content_of(LARGE, 2)
    put = store_of(blocks).put
    put("n", io.BytesIO(old), overwrite=False)
    with pytest.raises(ConflictError, match="of 10 bytes"):
        put("n", io.BytesIO(new), overwrite=False)
    assert get(blocks, "n") == old
    put("n", io.BytesIO(new), overwrite=True)
    assert get(blocks, "n") == new
    again = put("n", io.BytesIO(new), overwrite=False)
    assert (again.stored, again.already_stored) == (0, again.blocks)


def test_file_that_evicts_its_own_blocks_is_not_stored() -> None:
    blocks = FakeClient(capacity=5)
    with pytest.raises(ArenaFullError, match="of 17 blocks were kept"):
        store_of(blocks).put("n", io.BytesIO(content_of(LARGE)), overwrite=False)
    with pytest.raises(NotFoundError):
        get(blocks, "n")


class ChangingFile(io.BytesIO):
    """A file whose content changes between two reads."""

    def seek(self, offset: int, whence: int = 0) -> int:
        if offset == 0 and whence == io.SEEK_SET and self.tell() == len(self.getvalue()):
            self.getbuffer()[-1] ^= 1
        return super().seek(offset, whence)


@pytest.mark.parametrize("size", [10, LARGE])
def test_file_that_changes_during_the_put_is_rejected(size: int) -> None:
    blocks = FakeClient()
    with pytest.raises(FileError, match="changed"):
        store_of(blocks).put("n", ChangingFile(content_of(size)), overwrite=False)
    assert block_format.name_tokens("n").tobytes() not in blocks.held


def test_shares_of_two_files_never_mix() -> None:
    blocks = FakeClient()
    one, other = content_of(100, 1), content_of(100, 2)
    tokens_of(blocks).put(TOKENS, io.BytesIO(one))
    shares = block_format.shares(memoryview(other), hashlib.sha256(other).digest(), 3)
    blocks.held[TOKENS.tobytes()] = shares[2]
    with pytest.raises(ChecksumError, match="block 2 belongs to another file"):
        tokens_of(blocks).get(TOKENS, io.BytesIO())
    with pytest.raises(ConflictError, match="block 2"):
        tokens_of(blocks).put(TOKENS, io.BytesIO(one))


def test_part_of_a_file_is_a_miss() -> None:
    blocks = FakeClient()
    tokens_of(blocks).put(TOKENS, io.BytesIO(b"content"))
    del blocks.held[TOKENS.tobytes()]
    with pytest.raises(NotFoundError, match="2 of 3 blocks found"):
        tokens_of(blocks).get(TOKENS, io.BytesIO())


def test_a_longer_list_finds_the_file_of_its_prefix() -> None:
    blocks, out = FakeClient(), io.BytesIO()
    tokens_of(blocks).put(TOKENS[:32], io.BytesIO(b"content"))
    record, found = tokens_of(blocks).get(TOKENS, out)
    assert (out.getvalue(), record.size, found) == (b"content", 7, 32)


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        (MissReason.NODE_DOWN, UnavailableError),
        (MissReason.TIMEOUT, DeadlineError),
        (MissReason.DENIED, PermissionDeniedError),
        (MissReason.EVICTED, NotFoundError),
        (None, NotFoundError),
    ],
)
def test_miss_reason_determines_the_error_type(
    reason: MissReason | None, error: type[Exception]
) -> None:
    assert type(miss_error(reason, "what")) is error


class TimingOutClient(FakeClient):
    """A fake client whose lookups time out after the first block."""

    def lookup(self, tokens: TokenArray, **kwargs: float) -> Any:
        hit = super().lookup(tokens, **kwargs)
        if len(hit.blocks) > 1:
            return SimpleNamespace(blocks=hit.blocks[:1], reason=MissReason.TIMEOUT)
        return hit


def test_verification_timeout_is_a_deadline_error_not_an_eviction() -> None:
    files = store_of(TimingOutClient())
    with pytest.raises(DeadlineError, match="cannot verify"):
        files.put("late", io.BytesIO(bytes(LARGE)), overwrite=False)
