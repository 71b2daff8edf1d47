"""Translates client calls into history operations.

For blocks, the key is one part of a block and the value is the digest of its bytes. Only reads of
all layers and lossless blocks are recorded.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, TypeAlias

from kvorum.client.config.policy import Consistency
from kvorum.client.history.files import Recorder, value_digest
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.client.ops.calls import FetchCall, StoreCall
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import (
    Fetched,
    NamedValue,
    NamedWrite,
    StoredBlock,
    StoreOutcome,
    StoreResult,
)
from kvorum.core.errors import InvalidArgumentError, KvorumError, OutcomeUnknownError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.structures.runs import split_rows
from kvorum.v1 import named_pb2

Written: TypeAlias = "Callable[[NamedWrite], NamedWrite]"
"""Records the result of a write and returns it."""

_PUTS: Final = {
    named_pb2.NAMED_CONDITION_UNSPECIFIED: Kind.PUT,
    named_pb2.NAMED_CONDITION_IF_ABSENT: Kind.PUT_IF_ABSENT,
    named_pb2.NAMED_CONDITION_IF_VERSION: Kind.PUT_IF_VERSION,
}
_NUMBERS: Final = itertools.count(1)


class NamedValueRecorder:
    """Records named-value operations; does nothing if `recorder` is None."""

    def __init__(self, recorder: Recorder | None, namespace: str) -> None:
        self._recorder = recorder
        self._namespace = namespace

    def record_put(
        self,
        name: str,
        value: bytes,
        condition: named_pb2.NamedCondition.ValueType,
        if_version: int,
        *,
        expires: bool,
    ) -> AbstractContextManager[Written]:
        """Record a put; pass its result to the yielded function.

        Expiry is not an operation in the history, so a value with a TTL is checked by the eventual
        tier's rules.
        """
        return self._record_write(
            name,
            _PUTS[condition],
            digest=value_digest([memoryview(value)]) if self._recorder is not None else None,
            if_version=if_version or None,
            tier=EVENTUAL if expires else STRONG,
        )

    def record_delete(self, name: str, if_version: int) -> AbstractContextManager[Written]:
        """Record a deletion; pass its result to the yielded function."""
        op = Kind.DELETE_IF_VERSION if if_version else Kind.DELETE
        return self._record_write(name, op, if_version=if_version or None)

    @contextmanager
    def _record_write(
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
            yield _identity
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

    def now_ns(self) -> int:
        """Return the invocation time for `read`."""
        return 0 if self._recorder is None else self._recorder.now_ns()

    def read(self, name: str, found: NamedValue | None, begun_ns: int) -> NamedValue | None:
        """Record the result of a linearizable read and return it."""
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


def _identity(done: NamedWrite) -> NamedWrite:
    return done


class BlockRecorder:
    """Records block operations; does nothing if `path` is None.

    Raises:
        InvalidArgumentError: the codec class is lossy, or the file cannot be opened.
    """

    def __init__(
        self, path: str | os.PathLike[str] | None, fingerprint: Fingerprint, part: int
    ) -> None:
        self._part = part
        self._recorder: Recorder | None = None
        if path is None:
            return
        if fingerprint.codec_class != "lossless":
            raise InvalidArgumentError(
                f"cannot record a history for codec class {fingerprint.codec_class}",
                field="settings.history",
                limit="lossless blocks",
            )
        try:
            self._recorder = Recorder(os.fspath(path), _client_name())
        except OSError as error:
            raise InvalidArgumentError(
                f"the history {path} cannot be opened: {error.strerror}",
                field="settings.history",
                hint="use a path that is writable",
            ) from error

    def begin_store(self, meta: ClusterMetadata, call: StoreCall) -> None:
        """Record the invocation of a store, once per call."""
        if self._recorder is None or call.history_ops:
            return
        op = Kind.PUT if call.overwrite else Kind.PUT_IF_ABSENT
        keys = meta.chain(call.tokens, call.extras).keys
        for at in call.remaining():
            digest = value_digest(split_rows(call.source.runs(at - call.first_block)))
            key = self._key(keys[at])
            call.history_ops[at] = self._recorder.begin(
                op, key, digest=digest, tier=_tier(meta.strong)
            )

    def record_store(self, call: StoreCall, result: StoreResult) -> StoreResult:
        """Record the outcome of a store and return it.

        On the eventual tier a refused block stays unknown, because an earlier attempt may have
        stored it. On the strong tier a refusal is final unless it is an `OutcomeUnknownError`.
        """
        for block in result.blocks if self._recorder is not None else ():
            begun = call.history_ops.get(block.index)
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

    def record_fetch(self, call: FetchCall, fetched: Fetched) -> Fetched:
        """Record the blocks of a fetch and return it."""
        is_strong = bool(call.hit.consistency)
        if is_strong and call.hit.consistency != Consistency.LINEARIZABLE:
            return fetched  # replica reads may be arbitrarily stale
        if self._recorder is not None and call.layers is None:
            for block, data in zip(call.hit.blocks, fetched.blocks, strict=False):
                begun = self._recorder.begin(
                    Kind.GET, self._key(block.key), tier=_tier(is_strong), invoke_ns=call.started_ns
                )
                version = block.group if is_strong else None
                self._recorder.end(begun, Outcome.OK, digest=value_digest([data]), version=version)
        return fetched

    @contextmanager
    def record_delete(self, meta: ClusterMetadata, keys: Iterable[bytes]) -> Iterator[None]:
        """Record a deletion; its outcome stays unknown if the body raises."""
        recorder, tier = self._recorder, _tier(meta.strong)
        if recorder is None:
            yield
            return
        begun = [recorder.begin(Kind.DELETE, self._key(key), tier=tier) for key in keys]
        yield
        for one in begun:
            recorder.end(one, Outcome.OK)

    def values(self, meta: ClusterMetadata) -> NamedValueRecorder:
        """Return the recorder for named values."""
        # Eventual-tier named values have no ordering guarantee to check.
        return NamedValueRecorder(self._recorder if meta.strong else None, meta.namespace)

    def close(self) -> None:
        """Flush and close the file."""
        if self._recorder is not None:
            self._recorder.close()

    def _key(self, key: bytes) -> str:
        return f"{key.hex()}/{self._part}"


def _tier(is_strong: bool) -> str:
    return STRONG if is_strong else EVENTUAL


def _client_name() -> str:
    # Host names and pids can repeat; the suffix makes the name unique.
    return f"{socket.gethostname()}-{os.getpid()}-{next(_NUMBERS)}-{os.urandom(4).hex()}"
