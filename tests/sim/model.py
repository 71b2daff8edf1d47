"""The state machine that the simulation replicates: a small map with versions, and sessions.

It stands for the real machines where the engine is under test, and it is the judge's own copy of
each command's expected result.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator

from kvorum.consensus.errors import CorruptSnapshotError
from kvorum.consensus.interface import Restoration
from tests.sim.requests import Answer, Op, Request, Verdict

ENTRY = struct.Struct("<BQQ")
SESSION = struct.Struct("<HI25s")
HEAD = struct.Struct("<Q12sII")
CHUNK_BYTES = 256
POISON = b"poison"


class Model:
    """Keys with values and versions; a session for each client that answers its retries."""

    def __init__(self) -> None:
        self.index = 0
        self.chain = bytes(12)
        """A digest of all commands so far."""
        self.entries: dict[int, tuple[int, int]] = {}
        self.sessions: dict[int, tuple[int, bytes]] = {}

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply a command; a retry of a session's newest command returns the same result.

        Raises:
            ValueError: for the command that is there to raise it, on every replica alike.
        """
        if command == POISON:
            raise ValueError("a command that no replica can apply")
        self.index = index
        self.chain = hashlib.blake2b(self.chain + command, digest_size=12).digest()
        request = Request.decode(command)
        known = self.sessions.get(request.client)
        if known is not None and request.sequence <= known[0]:
            # Older than the newest: no client waits for it, and it must not take effect.
            return (
                known[1] if request.sequence == known[0] else Answer(Verdict.DONE, index).encode()
            )
        result = self._change(index, request).encode()
        self.sessions[request.client] = (request.sequence, result)
        return result

    def _change(self, index: int, request: Request) -> Answer:
        version, value = self.entries.get(request.key, (0, 0))
        if request.op is Op.CAS and request.expected != version:
            return Answer(Verdict.DONE, index, False, version, value)
        if request.op is Op.DELETE:
            self.entries.pop(request.key, None)
            return Answer(Verdict.DONE, index, True)
        self.entries[request.key] = (index, request.value)
        return Answer(Verdict.DONE, index, True, index, request.value)

    def read(self, key: int) -> Answer:
        """What the key has now."""
        version, value = self.entries.get(key, (0, 0))
        return Answer(Verdict.DONE, self.index, True, version, value)

    def encode(self) -> bytes:
        """All of it; equal states have equal bytes."""
        parts = [HEAD.pack(self.index, self.chain, len(self.entries), len(self.sessions))]
        parts += [ENTRY.pack(key, *self.entries[key]) for key in sorted(self.entries)]
        parts += [SESSION.pack(client, *self.sessions[client]) for client in sorted(self.sessions)]
        return b"".join(parts)

    def digest(self) -> bytes:
        """Of all of it, but for the index: the engine's own entries move that, on some replicas."""
        body = self.encode()[8:]
        return hashlib.blake2b(body, digest_size=12).digest()

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state in chunks small enough for a transfer to be interrupted."""
        data = self.encode()
        return iter([data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)])

    def restore(self) -> Restoration:
        """Begin to replace the state."""
        return ModelRestoration(self)

    def decode(self, data: bytes) -> None:
        """Take the state from what `encode` gave.

        Raises:
            CorruptSnapshotError: it is something else.
        """
        if len(data) < HEAD.size:
            raise CorruptSnapshotError("a snapshot without a head")
        index, digest, entries, sessions = HEAD.unpack_from(data)
        middle = HEAD.size + entries * ENTRY.size
        if len(data) != middle + sessions * SESSION.size:
            raise CorruptSnapshotError(f"a snapshot of {len(data)} bytes")
        self.index, self.chain = index, digest
        found = ENTRY.iter_unpack(data[HEAD.size : middle])
        self.entries = {key: (version, value) for key, version, value in found}
        opened = SESSION.iter_unpack(data[middle:])
        self.sessions = {client: (sequence, result) for client, sequence, result in opened}


class ModelRestoration:
    """A snapshot that is being restored into a model."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._data = bytearray()

    def feed(self, chunk: bytes) -> None:
        """Take the next piece."""
        self._data += chunk

    def finish(self) -> None:
        """Replace the state."""
        self._model.decode(bytes(self._data))
