"""Recording: what a client's fetches, stores and deletions mean as operations on keys.

A part of a block is a key, and the digest of its bytes is its value. Only whole blocks are
recorded, and only those that decode to the bytes that were stored.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from kvorum.client.calls import FetchCall, StoreCall
from kvorum.client.consistency import Consistency
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.client.history.recorder import Recorder, value_digest
from kvorum.client.history.values import ValueRecording
from kvorum.client.results import Fetched, StoredBlock, StoreOutcome, StoreResult
from kvorum.client.view import View
from kvorum.core.errors import InvalidArgumentError, OutcomeUnknownError
from kvorum.core.fingerprint import Fingerprint

_NUMBERS: Final = itertools.count(1)


class Recording:
    """Writes down fetches, stores and deletions, or nothing if there is no file.

    Args:
        path: the history's file; None to record nothing.
        fingerprint: the client's fingerprint.
        part: which part of each block the client reads and writes.

    Raises:
        InvalidArgumentError: blocks are lossy, so that what is read is not what was stored; or the
            file cannot be opened.
    """

    def __init__(self, path: str | None, fingerprint: Fingerprint, part: int) -> None:
        self._part = part
        self._recorder: Recorder | None = None
        if path is None:
            return
        if fingerprint.codec_class != "lossless":
            raise InvalidArgumentError(
                f"a history of blocks of the class {fingerprint.codec_class}",
                field="settings.history",
                limit="lossless blocks",
            )
        try:
            self._recorder = Recorder(path, _client_name())
        except OSError as error:
            raise InvalidArgumentError(
                f"the history {path} cannot be opened: {error.strerror}",
                field="settings.history",
                limit="a file that can be written",
            ) from error

    def storing(self, view: View, call: StoreCall) -> None:
        """Note that the blocks of a store are about to be sent; what was noted stays."""
        if self._recorder is None or call.begun:
            return
        op = Kind.PUT if call.overwrite else Kind.PUT_IF_ABSENT
        keys = view.chain(call.tokens, call.extras).keys
        for at in call.left():
            digest = value_digest(call.source.runs(at - call.first_block))
            key = self._key(keys[at])
            call.begun[at] = self._recorder.begin(op, key, digest=digest, tier=_tier(view.strong))

    def stored(self, call: StoreCall, result: StoreResult) -> StoreResult:
        """Note what became of a store, and return it.

        On the eventual tier, whatever is not stored for sure may be: a replica may have taken what
        was refused later. On the strong one a refusal is final, unless it says otherwise.
        """
        for block in result.blocks if self._recorder is not None else ():
            begun = call.begun.get(block.index)
            if begun is not None:
                self._end(begun, block)
        return result

    def _end(self, begun: Operation, block: StoredBlock) -> None:
        if self._recorder is None:
            return
        if block.outcome is StoreOutcome.STORED:
            self._recorder.end(begun, Outcome.OK, version=block.version or None)
        elif begun.tier == EVENTUAL or block.outcome is StoreOutcome.STAGED:
            return
        elif block.outcome is StoreOutcome.ALREADY_STORED:
            self._recorder.end(begun, Outcome.FAIL, version=block.version)
        elif not isinstance(block.error, OutcomeUnknownError):
            self._recorder.end(begun, Outcome.FAIL)

    def fetched(self, call: FetchCall, fetched: Fetched) -> Fetched:
        """Note what a fetch brought, and return it."""
        is_strong = bool(call.hit.consistency)
        if is_strong and call.hit.consistency != Consistency.LINEARIZABLE:
            return fetched  # it may be of any time
        if self._recorder is not None and call.layers is None:
            for block, data in zip(call.hit.blocks, fetched.blocks, strict=False):
                begun = self._recorder.begin(
                    Kind.GET, self._key(block.key), tier=_tier(is_strong), invoke_ns=call.begun_ns
                )
                version = block.group if is_strong else None
                self._recorder.end(begun, Outcome.OK, digest=value_digest([data]), version=version)
        return fetched

    @contextmanager
    def deleting(self, view: View, keys: Iterable[bytes]) -> Iterator[None]:
        """Note that blocks are deleted in what follows; whether they were is open if it raises."""
        recorder, tier = self._recorder, _tier(view.strong)
        if recorder is None:
            yield
            return
        begun = [recorder.begin(Kind.DELETE, self._key(key), tier=tier) for key in keys]
        yield
        for one in begun:
            recorder.end(one, Outcome.OK)

    def values(self, view: View) -> ValueRecording:
        """Return what writes down what is done to named values."""
        # On the eventual tier no order of reads and writes has to explain what is read.
        return ValueRecording(self._recorder if view.strong else None, view.namespace)

    def close(self) -> None:
        """Write what is left and close the file."""
        if self._recorder is not None:
            self._recorder.close()

    def _key(self, key: bytes) -> str:
        return f"{key.hex()}/{self._part}"


def _tier(is_strong: bool) -> str:  # a value, and no switch
    return STRONG if is_strong else EVENTUAL


def _client_name() -> str:
    # A host's name and a process's number may both come back: the rest makes it unlike any other.
    return f"{socket.gethostname()}-{os.getpid()}-{next(_NUMBERS)}-{os.urandom(4).hex()}"
