"""The wrapper for OpenAI's Python SDK.

It replaces `send` of the SDK's HTTP client, so the SDK itself builds every request and parses every
response, whichever of its methods is called.
"""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, TypeVar

from kvorum.client.prompts.chat.marks import TOKENIZE_S, Json, MarkedRequest, team_salt
from kvorum.client.prompts.chat.responses import STREAM_BYTES_MAX, CachedCall
from kvorum.client.prompts.records import Id, hashed_name
from kvorum.client.prompts.semantic.cache import SemanticCache
from kvorum.core.errors import InvalidArgumentError

Sdk = TypeVar("Sdk")

_CHAT: Final = "/chat/completions"
_GENERATING: Final = ("/completions", "/responses")


def wrap_openai(
    client: Sdk,
    *,
    team: Id | None = None,
    secret: str | bytes | None = None,
    cache: SemanticCache | None = None,
) -> Sdk:
    """Return a copy of an `OpenAI` or `AsyncOpenAI` client whose `cache_control` marks pin KV.

    The copy shares the client's connections, so one can be made for each request.

    Args:
        client: a client of a vLLM server whose connector has the option `request_params`.
        team: requests share KV, pins and cached responses only within their team.
        secret: makes the teams' salts unguessable. All workers need the same.
        cache: answers a chat request with the response to an earlier one of the same meaning.

    Raises:
        InvalidArgumentError: an argument is malformed; from a request, a mark is.
    """
    inner = getattr(client, "_client", None)
    base = next((x for x in type(inner).__mro__ if x.__name__ in ("Client", "AsyncClient")), None)
    if base is None:
        raise InvalidArgumentError(
            f"client has type {type(client).__name__}",
            field="client",
            limit="OpenAI or AsyncOpenAI",
        )
    if team is not None:
        hashed_name(team, "team")
    sender = _Sender(inner, sys.modules[base.__module__.partition(".")[0]], team, secret, cache)
    send, close = (sender.send, "close") if base.__name__ == "Client" else (sender.asend, "aclose")
    members = {  # the SDK accepts only a subclass; all of its state stays in `inner`
        "__init__": lambda _: None,
        "__getattr__": lambda _, name: getattr(inner, name),
        "send": send,
        close: getattr(inner, close),
    }
    wrapped: Sdk = client.copy(http_client=type(base.__name__, (base,), members)())  # type: ignore[attr-defined]  # the SDK is no dependency
    return wrapped


@dataclass(frozen=True, slots=True, repr=False)
class _Sender:
    """Sends requests through `client`, of the package `http`: httpx2 or httpx."""

    client: Any
    http: Any
    team: Id | None
    secret: str | bytes | None
    cache: SemanticCache | None

    def send(self, request: Any, **options: Any) -> Any:
        marked, call = self._prepare(request)
        if marked is None:
            return self.client.send(request, **options)
        try:
            if call:
                call.wait()
                if call.hit:
                    return self._replay(request, marked, call)
            tokenized = []
            with suppress(self.http.HTTPError, ValueError, LookupError, TypeError):
                for probe in marked.probes:
                    reply = self.client.send(self._probe(request, probe), auth=options.get("auth"))
                    tokenized.append(list(reply.json()["tokens"]))
            response = self.client.send(self._copy(request, marked.finish(tokenized)), **options)
            if call and response.is_success and marked.body.get("stream"):
                return _StreamRecorder(response, call).response
            if call and response.is_success:
                call.store(response.read())
        except BaseException:
            if call:
                call.release()
            raise
        if call:
            call.release()
        return response

    async def asend(self, request: Any, **options: Any) -> Any:
        marked, call = self._prepare(request)
        if marked is None:
            return await self.client.send(request, **options)
        try:
            if call:
                await call.wait_async()
                if call.hit:
                    return self._replay(request, marked, call)
            tokenized, send = [], self.client.send
            with suppress(self.http.HTTPError, ValueError, LookupError, TypeError):
                for probe in marked.probes:
                    reply = await send(self._probe(request, probe), auth=options.get("auth"))
                    tokenized.append(list(reply.json()["tokens"]))
            response = await send(self._copy(request, marked.finish(tokenized)), **options)
            if call and response.is_success and marked.body.get("stream"):
                return _StreamRecorder(response, call).response
            if call and response.is_success:
                await call.store_async(await response.aread())
        except BaseException:
            if call:
                call.release()
            raise
        if call:
            call.release()
        return response

    def _prepare(self, request: Any) -> tuple[MarkedRequest | None, CachedCall | None]:
        if request.method != "POST" or not request.url.path.endswith(_GENERATING):
            return None, None
        body, server = json.loads(request.content), str(request.url)
        if self.team is not None:
            body["cache_salt"] = team_salt(self.team, self.secret, body.get("cache_salt"))
        marked = MarkedRequest(body, server)
        return marked, CachedCall.of(self.cache, marked.body, server)

    def _probe(self, request: Any, body: Json) -> Any:
        probe = self._copy(request, body)
        root = request.url.path.removesuffix(_CHAT).removesuffix("/v1")
        probe.url = request.url.copy_with(path=f"{root}/tokenize")
        probe.extensions = probe.extensions | {"timeout": self.http.Timeout(TOKENIZE_S).as_dict()}
        return probe

    def _copy(self, request: Any, body: Json) -> Any:
        headers = request.headers.copy()
        headers.pop("Content-Length", None)
        content = json.dumps(body, separators=(",", ":")).encode()
        return self.http.Request(
            "POST", request.url, headers=headers, content=content, extensions=request.extensions
        )

    def _replay(self, request: Any, marked: MarkedRequest, call: CachedCall) -> Any:
        if marked.body.get("stream"):
            headers = {"Content-Type": "text/event-stream"}
            response = self.http.Response(200, headers=headers, content=call.events())
        else:
            response = self.http.Response(200, json=call.hit)
        response.request, response.elapsed = request, timedelta()
        return response


class _StreamRecorder:
    """Caches a streamed `response` as the caller reads it, if it is read to its end."""

    def __init__(self, response: Any, call: CachedCall) -> None:
        self.response = response
        self._call = call
        self._body = bytearray()
        self._iter_bytes, self._aiter_bytes = response.iter_bytes, response.aiter_bytes
        self._close, self._aclose = response.close, response.aclose
        response.iter_bytes, response.aiter_bytes = self._read, self._aread
        response.close, response.aclose = self._end, self._aend
        call.release_unless_read()

    def _end(self) -> None:
        self._call.release()
        self._close()

    async def _aend(self) -> None:
        self._call.release()
        await self._aclose()

    def _is_complete(self, data: bytes) -> bool:
        if len(self._body) > STREAM_BYTES_MAX:
            return False
        self._body += data
        return bool(data.strip()) and self._body[-32:].rstrip().endswith(b"\ndata: [DONE]")

    def _read(self, chunk_size: int | None = None) -> Iterator[bytes]:
        self._call.is_read = True
        try:
            for data in self._iter_bytes(chunk_size):
                if self._is_complete(data):  # before the last event, at which the SDK stops
                    self._call.store(bytes(self._body))
                yield data
        finally:
            self._call.release()

    async def _aread(self, chunk_size: int | None = None) -> AsyncIterator[bytes]:
        self._call.is_read = True
        try:
            async with aclosing(self._aiter_bytes(chunk_size)) as chunks:
                async for data in chunks:
                    if self._is_complete(data):
                        await self._call.store_async(bytes(self._body))
                    yield data
        finally:
            self._call.release()
