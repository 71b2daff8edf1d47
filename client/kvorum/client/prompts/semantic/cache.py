"""The semantic response cache.

Entries are values of an eventual table. The index only proposes candidates: a hit is decided by the
scope, vector and prompt stored in the entry itself.
"""

from __future__ import annotations

import functools
import hashlib
import json
import logging
import os
import re
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NotRequired, Self, TypeAlias, TypedDict, Unpack

import msgspec
import numpy as np
import numpy.typing as npt

from kvorum.client.prompts.records import hashed_name, identifier
from kvorum.client.prompts.semantic.embedder import DEFAULT_MODEL, Embedder
from kvorum.client.prompts.semantic.index import RECORD, distance_limit, signature_of
from kvorum.client.prompts.semantic.log import IndexLog
from kvorum.client.prompts.semantic.mentions import asks_for_answers, sets_text_task
from kvorum.client.prompts.semantic.verifier import Verifier
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.users import file_value
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown
from kvorum.core.validation import check_duration
from kvorum.system.forks import reset_after_fork

_LOG: Final = logging.getLogger(__name__)

ENTRIES_MAX: Final = 500_000
"""Highest `max_entries`."""
TEXT_CHARS_MAX: Final = 8_192
"""A longer prompt is not embedded, and matches only itself."""
RESPONSE_BYTES_MAX: Final = 4 << 20
"""A response, as JSON."""
QUOTA_BYTES: Final = 1 << 30
_INDEX_QUOTA_BYTES: Final = 96 << 20
_CONTINUING: Final = ("continue_final_message", "echo")
"""Parameters of vLLM with which the response continues or repeats the last message."""
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")  # tokenizers reject them

Prompt: TypeAlias = str | Sequence[Mapping[str, Any]]


class Scope(TypedDict):
    """What must be equal for two prompts to share a response. All but `model` is any JSON."""

    model: str
    params: NotRequired[Mapping[str, Any] | None]
    context: NotRequired[Any]
    user: NotRequired[Any]


@dataclass(frozen=True, slots=True)
class SemanticResult:
    """Result of a lookup; true for a hit.

    Attributes:
        hit: whether there is a response.
        response: the cached response.
        similarity: cosine to the prompt of the hit or of the hint.
        hint: on a miss, a similar cached prompt that the verifier rejected.
        rejected: the verifier's reason for rejecting `hint`.
    """

    hit: bool = False
    response: Any = None
    similarity: float | None = None
    hint: str | None = None
    rejected: str | None = None

    def __bool__(self) -> bool:
        return self.hit


class _Entry(msgspec.Struct, array_like=True):
    scope: bytes
    text: str
    vector: bytes
    response: bytes


@dataclass(frozen=True, slots=True)
class _Query:
    scope: bytes
    text: str  # empty if it has no vector; the text is then part of the scope
    vector: npt.NDArray[np.float32]
    record: np.void


class SemanticCache:
    """Returns the response to an earlier prompt with the same meaning. It is thread-safe.

    A prompt is a string, or a list of chat messages of which only the last may differ in wording.
    Creating a cache loads the model, and its first use the index. A cluster failure is a miss.

    Args:
        store: the connection to the cluster.
        embedder: a Hugging Face name, a directory or an `Embedder`.
        threshold: lowest cosine of a hit.
        verifier: checks every candidate; True for `Verifier()`, False for no check.
        ttl_s: age at which an entry leaves the window.
        max_entries: how many of the latest writes are in the window, over all scopes.
        quota_bytes: space for the entries on each node, as in `NamespacePolicy`. None accepts any,
            and gives a new namespace 1 GiB.
        sync_interval_s: how often the entries of other workers are added to the local index.

    Raises:
        InvalidArgumentError: an argument is malformed, or the model cannot be loaded.
    """

    def __init__(  # noqa: PLR0913  # settings, all with defaults
        self,
        store: PromptStore,
        embedder: str | os.PathLike[str] | Embedder = DEFAULT_MODEL,
        *,
        threshold: float = 0.95,
        verifier: Verifier | bool = True,
        ttl_s: float | timedelta = 24 * 3600,
        max_entries: int = 50_000,
        quota_bytes: int | None = None,
        sync_interval_s: float | timedelta = 0.5,
    ) -> None:
        if not isinstance(threshold, int | float) or not 0 < threshold <= 1:
            raise _invalid("threshold", threshold, "above 0, at most 1")
        if not isinstance(max_entries, int) or not 1 <= max_entries <= ENTRIES_MAX:
            raise _invalid("max_entries", max_entries, f"an integer from 1 to {ENTRIES_MAX}")
        if not isinstance(verifier, Verifier | bool):
            raise _invalid("verifier", verifier, "a Verifier, True or False")
        if not isinstance(embedder, str | os.PathLike | Embedder):
            raise _invalid("embedder", embedder, "a name, a path or Embedder(function, identity)")
        self._ttl_s = check_duration(ttl_s, "ttl_s")
        self._interval_s = check_duration(sync_interval_s, "sync_interval_s")
        self.store = store
        self._threshold = threshold
        self._verifier = Verifier() if verifier is True else verifier or None
        self.embedder = embedder if isinstance(embedder, Embedder) else Embedder.load(embedder)
        self._embed = functools.lru_cache(256)(self.embedder.unit_vector)  # a put follows a lookup
        self._entries = store.table(
            "semantic", "eventual", quota_bytes=QUOTA_BYTES, stated_bytes=quota_bytes
        )
        self._new_log = functools.partial(
            IndexLog,
            store.table("semantic-index", "strong", quota_bytes=_INDEX_QUOTA_BYTES),
            _digest(self.embedder.identity, "embedder").hex(),
            max_entries=max_entries,
            ttl_s=self._ttl_s,
        )
        self._has_warned = False
        self._stopping = threading.Event()
        self._stop = weakref.finalize(self, self._stopping.set)
        reset_after_fork(self, SemanticCache._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._followed: IndexLog | None = None

    @property
    def _log(self) -> IndexLog:
        """The index of this process. It is loaded late, because gRPC must start after a fork."""
        with self._lock:
            if self._followed is None:
                log = self._new_log()
                with self.store.best_effort():
                    log.sync()
                threading.Thread(
                    target=log.follow,
                    args=(self._stopping, self._interval_s),
                    name="kvorum-semantic",
                    daemon=True,
                ).start()
                self._followed = log
            return self._followed

    def lookup(self, prompt: Prompt, **scope: Unpack[Scope]) -> SemanticResult:
        """Return the response of the nearest accepted prompt, or else possibly a hint."""
        query = self._query(prompt, scope)
        miss = SemanticResult()
        with self.store.best_effort():
            for _, result in self._candidates(query):
                if result:
                    return result
                if miss.hint is None:
                    miss = result
        return miss

    def put(self, prompt: Prompt, response: Any, **scope: Unpack[Scope]) -> bool:  # noqa: ANN401  # JSON
        """Store a JSON value as the response to `prompt`; return False if the cluster failed.

        Raises:
            InvalidArgumentError: an argument is not JSON, or the response is too large.
        """
        encoded = _to_json(response, "response", separators=(",", ":")).encode()
        if len(encoded) > RESPONSE_BYTES_MAX:
            raise TooLargeError(
                f"the response has {len(encoded)} bytes",
                field="response",
                limit=f"{RESPONSE_BYTES_MAX} bytes",
            )
        query = self._query(prompt, scope)
        entry = _Entry(query.scope, query.text, query.vector.astype("<f4").tobytes(), encoded)
        with self.store.best_effort():
            name = query.record["id"].tobytes().hex()
            if isinstance(user := identifier(scope.get("user")), str) and user:
                file_value(self.store, hashed_name(user, "user"), self._entries, name, self._ttl_s)
            self._entries.put(name, msgspec.msgpack.encode(entry), ttl_s=self._ttl_s)
            self._log.append(query.record.tobytes())
            return True
        return False

    def get_or_compute(
        self, prompt: Prompt, compute: Callable[[], Any], **scope: Unpack[Scope]
    ) -> Any:  # noqa: ANN401  # JSON
        """Return the cached response, or call `compute` and store its result if it is JSON."""
        if result := self.lookup(prompt, **scope):
            return result.response
        response = compute()
        try:
            self.put(prompt, response, **scope)
        except InvalidArgumentError as error:
            level, self._has_warned = logging.DEBUG if self._has_warned else logging.WARNING, True
            kind = type(response).__name__  # the message may quote the response
            _LOG.log(level, "response not cached: type=%s error=%s", kind, type(error).__name__)
        return response

    def delete(self, prompt: Prompt, **scope: Unpack[Scope]) -> int:
        """Delete every entry that `lookup` could return for `prompt`; return how many.

        Raises:
            KvorumError: the cluster failed; repeat the call.
        """
        query = self._query(prompt, scope)
        self._log.sync()
        deleted = 0
        while ids := [entry_id for entry_id, result in self._candidates(query) if result]:
            for entry_id in ids:
                self._entries.delete(entry_id.hex())
                self._log.append(entry_id.ljust(RECORD.itemsize, b"\0"))
            deleted += len(ids)
        self._entries.delete(query.record["id"].tobytes().hex())  # even outside the window
        return deleted

    def key(self, prompt: Prompt, **scope: Unpack[Scope]) -> str:
        """Internal: return a name that only equal prompts with equal scopes share."""
        name: str = self._query(prompt, scope).record["id"].tobytes().hex()
        return name

    def sync(self) -> bool:
        """Add other workers' entries to the local index now; return False if the cluster failed."""
        with self.store.best_effort():
            self._log.sync()
            return True
        return False

    def close(self) -> None:
        """Stop synchronizing in the background. Closing the store does so too."""
        self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _query(self, prompt: Prompt, scope: Scope) -> _Query:
        if unknown := sorted(scope.keys() - Scope.__annotations__.keys()):
            raise _invalid("keyword", unknown[0], "model, params, context or user")
        if not isinstance(model := scope.get("model"), str) or not model:
            raise _invalid("model", model, "a non-empty string")
        text, messages = _split_prompt(prompt)
        params = scope.get("params") or {}
        user = identifier(scope.get("user"))
        equal = [model, _fields(params), _exact(scope.get("context")), _exact(user)]
        is_embeddable = 0 < len(text) <= TEXT_CHARS_MAX and not _SURROGATE.search(text)
        earlier, messages = messages[:-1], [_fields(message) for message in messages]
        if self._verifier and _uses_wording(params, earlier, [messages, equal]):
            is_embeddable = False
        vector = self._embed(text) if is_embeddable else None
        if vector is None:
            text, messages, vector = "", [messages, text], np.ones(1, np.float32)
        digest = _digest([self.embedder.identity, messages, *equal], "prompt or scope")
        key = self._verifier.key(text) if self._verifier else ""
        record = (
            hashlib.sha256(digest + text.encode()).digest()[:16],
            int.from_bytes(digest[:8]),
            int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]),
            time.time(),
            signature_of(vector),
        )
        return _Query(digest, text, vector, np.array([record], RECORD)[0])

    def _candidates(self, query: _Query) -> Iterator[tuple[bytes, SemanticResult]]:
        """Yield the id and verdict of each entry that reaches the threshold."""
        limit, since_s = distance_limit(self._threshold), time.time() - self._ttl_s
        for entry_id in self._log.index.search(query.record, limit, since_s):
            if (found := self._entries.get(entry_id.hex())) is None:
                continue
            try:
                entry = msgspec.msgpack.decode(found.value, type=_Entry)
                similarity = float(np.frombuffer(entry.vector, "<f4") @ query.vector)
                response = json.loads(entry.response)
            except (ValueError, msgspec.DecodeError):
                continue
            if entry.scope != query.scope:
                continue
            if entry.text == query.text:
                yield entry_id, SemanticResult(True, response, 1.0)
            elif similarity >= self._threshold:
                reason = self._verifier and self._verifier.difference(entry.text, query.text)
                if reason:
                    yield entry_id, SemanticResult(False, None, similarity, entry.text, reason)
                else:
                    yield entry_id, SemanticResult(True, response, similarity)


def _split_prompt(prompt: object) -> tuple[str, list[Any]]:
    """Return the text that may differ in wording, and the messages without it."""
    if isinstance(prompt, str):
        return prompt, [{"role": "user"}]
    if not isinstance(prompt, Sequence) or not prompt or not isinstance(prompt[-1], Mapping):
        raise _invalid("prompt", prompt, "a string or a non-empty list of messages")
    *earlier, last = prompt
    match last:
        case {"role": "user", "content": str(text), **rest}:
            return text, [*earlier, {"role": "user", **rest}]
        case {"role": "user", "content": [{"type": "text", "text": str(text), **extra}], **rest}:
            content = {"content": extra} if extra else {}
            return text, [*earlier, {"role": "user", **content, **rest}]
    return "", [*earlier, last]  # a tool result or an image must be equal


def _uses_wording(params: object, earlier: list[Any], scope: object) -> bool:
    """Return whether the response may depend on the prompt's characters, whatever it means."""
    if isinstance(params, Mapping) and any(map(params.get, _CONTINUING)):
        return True
    # The first message is the system prompt, or else a turn that may be an example of a task.
    if earlier and not asks_for_answers(_to_json(earlier[0], "prompt", ensure_ascii=False)):
        return True
    return sets_text_task(_to_json(scope, "prompt or scope", ensure_ascii=False))


def _fields(value: object) -> object:
    """Prepare parameters or a message for `_digest`. A server reads their fields by name."""
    if not isinstance(value, Mapping) or value != dict(value):
        return [_exact(value)]
    return {
        name: int(field) if isinstance(field, float) and field.is_integer() else _exact(field)
        for name, field in value.items()
    }


def _exact(value: object) -> object:
    """Keep the order of keys within a value, because a model sees a schema or a tool as text."""
    if isinstance(value, str | int | float | None):
        return value
    return {"json": _to_json(value, "prompt or scope", ensure_ascii=False)}


def _to_json(value: object, field: str, **options: Any) -> str:  # noqa: ANN401  # of `json.dumps`
    try:
        return json.dumps(value, default=_as_dict, **options)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(f"{field} is not JSON: {error}", field=field) from None


def _as_dict(value: object) -> dict[Any, Any]:
    if not isinstance(value, Mapping) or value != dict(value):  # a key may have several values
        raise TypeError(f"it contains {shown(value)}")
    return dict(value)


def _digest(value: object, field: str) -> bytes:
    """Return the SHA-256 of JSON with sorted keys."""
    return hashlib.sha256(_to_json(value, field, sort_keys=True).encode()).digest()


def _invalid(field: str, value: object, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"{field} is {shown(value)}", field=field, limit=limit)
