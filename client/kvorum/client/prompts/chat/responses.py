"""Puts the semantic cache in front of chat requests. No failure in here reaches the caller.

The first of several equal requests, in any worker, writes a claim to the table `claims`. The others
wait until it is gone, and then find the response in the cache.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from kvorum.client.api.named import AsyncNamedValues
from kvorum.client.prompts.chat.cacheable import NO_CACHE, is_ordinary, is_usable, scope_params
from kvorum.client.prompts.chat.params import Json
from kvorum.client.prompts.semantic.cache import Scope, SemanticCache

_LOG: Final = logging.getLogger(__name__)

WAIT_S_MAX: Final = 60.0
"""How long a request waits for an equal one before it is sent too."""
STREAM_BYTES_MAX: Final = 16 << 20
"""A longer stream is not cached."""
_QUOTA_BYTES: Final = 4 << 20
_UNREAD_S: Final = 1.0
_POLL_S_MIN: Final = 0.02
_POLL_S_MAX: Final = 0.25
_NO_USAGE: Final = {"prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0}


class CachedCall:
    """One request. After `wait`, either use `hit`, or send it and call `store` or `release`."""

    def __init__(
        self,
        cache: SemanticCache,
        body: Mapping[str, Any],
        server: object,
        users: Sequence[object] = (),
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.hit: Json | None = None
        self.is_read = False
        self._cache = cache
        self._body = body
        params = scope_params(body, headers or {})
        user, *aliases = users or [None]
        context = [server, *aliases] if aliases else server
        self._scope = Scope(model=body["model"], params=params, context=context, user=user)
        self._is_refresh = False
        self._started_s = time.monotonic()
        self._key, self._version, self._is_released = "", 0, False

    @classmethod
    def of(
        cls,
        cache: SemanticCache | None,
        body: Mapping[str, Any],
        server: object,
        users: Sequence[object],
        directives: set[str],
        *,
        headers: Mapping[str, str],
    ) -> CachedCall | None:
        """Return the call for a request, or None if it bypasses the cache.

        With `no-cache`, its response replaces the cached one. Any other directive is a bypass.
        """
        if cache is None or directives - {NO_CACHE} or not is_ordinary(body):
            return None
        call = cls(cache, body, server, users, headers)
        call._is_refresh = NO_CACHE in directives
        return call

    def wait(self) -> None:
        """Look the response up, after any equal request has ended."""
        while pause_s := self._poll():
            time.sleep(pause_s)

    async def wait_async(self) -> None:
        """See `wait`."""
        with _logging_failures():
            while pause_s := await self._cache.store.to_thread(self._poll):  # noqa: ASYNC110  # polls the cluster
                await asyncio.sleep(pause_s)

    def store(self, response: bytes | Json | list[Json]) -> None:
        """Cache a completion, or the chunks of a stream, as data or as an HTTP body."""
        with _logging_failures():
            if isinstance(response, bytes):
                response = _events(response) if self._body.get("stream") else json.loads(response)
            completion: Any = _joined(response) if isinstance(response, list) else response
            if is_usable(completion, self._body):
                value = {"model": completion.get("model"), "choices": completion["choices"]}
                self._cache.put(self._body["messages"], value, **self._scope)
        self.release()

    async def store_async(self, response: bytes | Json | list[Json]) -> None:
        """See `store`."""
        with _logging_failures():
            await self._cache.store.to_thread(self.store, response)

    def release(self) -> None:
        """Let equal requests proceed. It does not block, and may be repeated."""
        self._is_released = True
        self._release_after(0.0)

    def release_unless_read(self) -> None:
        """Release soon unless `is_read`, because the caller may be waiting for an equal request."""
        self._release_after(_UNREAD_S)

    def events(self) -> bytes:
        """Return the hit as the server-sent events of a stream."""
        completion = self.hit or {}
        fields: dict[str, Any] = {"object": "chat.completion.chunk", "usage": None, "choices": []}
        chunk = completion | fields
        chunks = []
        for choice in completion["choices"]:
            delta = dict(choice["message"])
            if calls := delta.pop("tool_calls", None):
                delta["tool_calls"] = [call | {"index": at} for at, call in enumerate(calls)]
            ending = {
                "index": choice["index"],
                "delta": {},
                "finish_reason": choice["finish_reason"],
            }
            text = ending | {"delta": delta, "finish_reason": None}
            chunks += [chunk | {"choices": [text]}, chunk | {"choices": [ending]}]
        if (self._body.get("stream_options") or {}).get("include_usage"):
            chunks.append(chunk | {"usage": _NO_USAGE})
        return "".join(f"data: {x}\n\n" for x in (*map(json.dumps, chunks), "[DONE]")).encode()

    def _poll(self) -> float:
        """Look up, claim or check the claim; return the time until the next call, or 0."""
        if self._is_refresh:
            return 0.0
        cache, waited_s = self._cache, time.monotonic() - self._started_s
        with _logging_failures(), cache.store.best_effort():
            claims = cache.store.table("claims", quota_bytes=_QUOTA_BYTES)
            if self._key:
                is_taken = claims.get(self._key) is not None
            elif self._look_up():
                return 0.0
            else:
                self._key = cache.key(self._body["messages"], **self._scope)
                claim = claims.put(self._key, b"", ttl_s=WAIT_S_MAX, if_absent=True)
                self._version, is_taken = claim.version if claim.applied else 0, not claim.applied
            if is_taken and waited_s < WAIT_S_MAX:
                return min(max(waited_s / 10, _POLL_S_MIN), _POLL_S_MAX)
            # An equal request may have ended just now, or this one's task was cancelled.
            if (cache.sync() and self._look_up()) or self._is_released:
                self.release()
        return 0.0

    def _look_up(self) -> bool:
        found = self._cache.lookup(self._body["messages"], **self._scope)
        if found and is_usable(found.response, self._body):  # 0.3.0 also stored unusable ones
            self.hit = found.response | {
                "id": f"chatcmpl-kvorum-{secrets.token_hex(12)}",
                "object": "chat.completion",
                "created": int(time.time()),
                "usage": _NO_USAGE,
            }
        return self.hit is not None

    def _release_after(self, delay_s: float) -> None:
        async def release(values: AsyncNamedValues) -> None:
            await asyncio.sleep(delay_s)
            if (version := self._version) and not (delay_s and self.is_read):
                self._version = 0
                await values.delete(self._key, if_version=version)

        if self._version:
            with _logging_failures():
                self._cache.store.table("claims", quota_bytes=_QUOTA_BYTES).submit(release)


@contextmanager
def _logging_failures() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  # the upstream's answer matters more
        kind, field = type(error).__name__, getattr(error, "field", None)  # no text of the prompt
        _LOG.warning("continuing without the semantic cache: error=%s field=%s", kind, field)


def _events(body: bytes) -> list[Json]:
    lines = (line[5:].strip() for line in body.splitlines() if line.startswith(b"data:"))
    return [json.loads(line) for line in lines if line != b"[DONE]"]


def _joined(chunks: list[Json]) -> Json:
    """Return the completion that a stream adds up to; an empty one if the stream has an error."""
    if not chunks or any(chunk.get("error") for chunk in chunks):
        return {}
    choices = _merged(choice for chunk in chunks for choice in chunk.get("choices") or ())
    for choice in choices:
        choice["message"] = {"role": "assistant", "content": None} | choice.pop("delta", {})
        if calls := choice["message"].get("tool_calls"):
            choice["message"]["tool_calls"] = _merged(calls)
    return {"model": chunks[0].get("model"), "choices": choices}


def _merged(deltas: Iterable[Json]) -> list[Json]:
    """Add up the deltas that have the same index."""
    totals: dict[int, Json] = {}
    for delta in deltas:
        _add(totals.setdefault(delta["index"], {}), delta)
    return [totals[index] for index in sorted(totals)]


def _add(total: Json, delta: Json) -> None:
    for name, value in delta.items():
        if isinstance(value, dict):
            _add(total.setdefault(name, {}), value)
        elif name in ("role", "type", "id", "finish_reason"):  # these may be repeated
            total[name] = value or total.get(name)
        elif isinstance(value, str | list) and name in total:
            total[name] += value
        elif value is not None:
            total[name] = value.copy() if isinstance(value, list) else value
