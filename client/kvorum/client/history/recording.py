"""Recording: what a client's fetches, stores and deletions mean as operations on keys.

A part of a block is a key, and the digest of its bytes is its value. Only whole blocks are
recorded, and only those that decode to the bytes that were stored.

ValueRecording: what calls about named values mean as operations on keys.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

from kvorum.client.cluster.metadata import View
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.client.history.recorder import Recorder, value_digest
from kvorum.client.ops.calls import FetchCall, StoreCall
from kvorum.client.policy import Consistency
from kvorum.client.results import (
    Fetched,
    NamedValue,
    NamedWrite,
    StoredBlock,
    StoreOutcome,
    StoreResult,
)
from kvorum.core.errors import InvalidArgumentError, KvorumError, OutcomeUnknownError
from kvorum.core.fingerprint import Fingerprint
from kvorum.v1 import named_pb2

Written: TypeAlias = "Callable[[NamedWrite], NamedWrite]"
"""Takes what a write came to, and returns it."""

_PUTS: Final = {
    named_pb2.NAMED_CONDITION_UNSPECIFIED: Kind.PUT,
    named_pb2.NAMED_CONDITION_IF_ABSENT: Kind.PUT_IF_ABSENT,
    named_pb2.NAMED_CONDITION_IF_VERSION: Kind.PUT_IF_VERSION,
}
_NUMBERS: Final = itertools.count(1)


class ValueRecording:
    """Writes down reads and writes of the named values of one namespace.

    Args:
        recorder: where to; None to record nothing.
        namespace: the namespace.
    """

    def __init__(self, recorder: Recorder | None, namespace: str) -> None:
        self._recorder = recorder
        self._namespace = namespace

    @contextmanager
    def putting(
        self,
        name: str,
        value: bytes,
        condition: named_pb2.NamedCondition.ValueType,
        if_version: int,
        *,
        mortal: bool,
    ) -> Iterator[Written]:
        """Note that a value is written; hand what it came to to what this yields.

        The end of a value's time is no operation of anybody, so that a key whose values may end is
        judged as one that may be stale or absent.
        """
        with self._writing(
            name,
            _PUTS[condition],
            digest=value_digest([memoryview(value)]) if self._recorder is not None else None,
            if_version=if_version or None,
            tier=EVENTUAL if mortal else STRONG,
        ) as written:
            yield written

    @contextmanager
    def deleting(self, name: str, if_version: int) -> Iterator[Written]:
        """Note that a value is deleted; hand what it came to to what this yields."""
        op = Kind.DELETE_IF_VERSION if if_version else Kind.DELETE
        with self._writing(name, op, if_version=if_version or None) as written:
            yield written

    @contextmanager
    def _writing(
        self,
        name: str,
        op: Kind,
        *,
        digest: str | None = None,
        if_version: int | None = None,
        tier: str = STRONG,
    ) -> Iterator[Written]:
        recorder = self._recorder
        if recorder is None:
            yield _nowhere
            return
        begun = recorder.begin(op, self._key(name), digest=digest, if_version=if_version, tier=tier)

        def written(done: NamedWrite) -> NamedWrite:
            if done.applied:
                recorder.end(begun, Outcome.OK, version=done.version or None)
            else:
                recorder.end(begun, Outcome.FAIL, version=done.version)
            return done

        try:
            yield written
        except OutcomeUnknownError:
            raise
        except KvorumError:
            recorder.end(begun, Outcome.FAIL)
            raise

    def reading(self) -> int:
        """Return when a read began."""
        return 0 if self._recorder is None else self._recorder.now_ns()

    def read(self, name: str, found: NamedValue | None, begun_ns: int) -> NamedValue | None:
        """Note what a linearizable read found, and return it."""
        if self._recorder is None:
            return found
        begun: Operation = self._recorder.begin(Kind.GET, self._key(name), invoke_ns=begun_ns)
        if found is None:
            self._recorder.end(begun, Outcome.OK)
        else:
            digest = value_digest([memoryview(found.value)])
            self._recorder.end(begun, Outcome.OK, digest=digest, version=found.version)
        return found

    def _key(self, name: str) -> str:
        return f"{self._namespace}/{name}"


def _nowhere(done: NamedWrite) -> NamedWrite:
    return done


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
