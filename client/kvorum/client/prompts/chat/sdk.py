"""The wrapper for OpenAI's Python SDK, and for Anthropic's, which has the same structure.

It replaces `send` of the SDK's HTTP client, so the SDK itself builds every request and parses every
response, whichever of its methods is called.
"""

from __future__ import annotations

import copy
import functools
import json
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final, TypeVar, cast

from kvorum.client.prompts.chat import endpoints
from kvorum.client.prompts.chat.cacheable import CREDENTIAL_HEADERS, directives
from kvorum.client.prompts.chat.marks import (
    TOKENIZE_S,
    USER_HEADERS,
    MarkedRequest,
    outgoing,
    team_salt,
    users_of,
)
from kvorum.client.prompts.chat.params import Json, gathered, undeliverable_error, with_user
from kvorum.client.prompts.chat.responses import STREAM_BYTES_MAX, CachedCall
from kvorum.client.prompts.chat.team_secret import default_secret
from kvorum.client.prompts.records import Id, hashed_name
from kvorum.client.prompts.semantic.cache import SemanticCache
from kvorum.core.errors import InvalidArgumentError, shown

Sdk = TypeVar("Sdk")

_RESTRICTING_FIELD: Final = re.compile(
    r"(user|safety_identifier|metadata\[user_id\]|litellm_metadata\[user\])=."
    r"|kv_transfer_params|vllm_xargs.*kvorum|(litellm_)?metadata=.*\"user(_id)?\"",
    re.DOTALL,
)
"""Matches `name=value` of a form's field that names a user, or has parameters for the connector."""


def wrap_openai(
    client: Sdk,
    *,
    team: Id | None = None,
    secret: str | bytes | None = None,
    cache: SemanticCache | None = None,
) -> Sdk:
    """Return a copy of an OpenAI or Anthropic client whose `cache_control` marks pin KV.

    The copy shares the client's connections, so one can be made for each request. Wrapping it
    again replaces the arguments that are given, and keeps the others.

    Args:
        client: a client of a vLLM server whose connector has the option `request_params`.
        team: requests share KV, pins and cached responses only within their team.
        secret: makes the teams' salts unguessable. All workers need the same. None derives it from
            the cluster of `cache`, or else from the one that a `Client` without arguments uses.
        cache: answers a chat request with the response to an earlier one of the same meaning.

    Raises:
        InvalidArgumentError: an argument is malformed; from a request, a mark is, or the
            request cannot have the team's salt, or vLLM would save it without its user.
    """
    plain, earlier = _unwrapped(client)
    http = sys.modules[_http_class(plain).__module__.partition(".")[0]]
    if team is not None:
        hashed_name(team, "team")
    given: Json = {"team": team, "secret": secret, "cache": cache}
    sender = earlier or _Sender(plain._client, http, None, None, None)  # noqa: SLF001  # no getter
    sender = replace(sender, **{name: value for name, value in given.items() if value is not None})
    wrapped = plain.copy(http_client=_intercepting_client(_http_class(plain), sender))
    wrapped.__class__ = _wrapped_class(wrapped.__class__)
    wrapped.kvorum_sender = sender
    return cast("Sdk", wrapped)


def _http_class(client: object) -> type:
    """Return the class of httpx or httpx2 that an SDK's HTTP client derives from."""
    for base in reversed(type(getattr(client, "_client", None)).__mro__):
        if base.__name__ in ("Client", "AsyncClient") and hasattr(client, "copy"):
            return base
    raise InvalidArgumentError(
        f"client has type {type(client).__name__}",
        field="client",
        limit="OpenAI, AsyncOpenAI, Anthropic or AsyncAnthropic",
    )


def _intercepting_client(base: type, sender: _Sender) -> Any:
    """Return an HTTP client that calls `sender`. The SDK accepts only a subclass of `base`."""
    inner = sender.client
    send, close = (sender.send, "close") if base.__name__ == "Client" else (sender.asend, "aclose")
    members = {
        "__init__": lambda _: None,
        "__getattr__": lambda _, name: getattr(inner, name),
        "send": send,
        close: getattr(inner, close),
    }
    return type(base.__name__, (base,), members)()


def _unwrapped(client: Any) -> tuple[Any, _Sender | None]:
    """Return an SDK client without the wrapper, and the wrapper's sender if it had one."""
    sender = getattr(client, "kvorum_sender", None)
    if sender is None:
        return client, None
    plain = copy.copy(client)
    plain.__class__ = type(client).__base__
    plain._client = sender.client  # noqa: SLF001  # no setter
    return plain, sender


@functools.cache
def _wrapped_class(sdk: type) -> type:
    """Return a subclass that covers the ways around the HTTP client."""

    def copy_client(client: Any, **options: Any) -> Any:
        plain, _ = _unwrapped(client)
        sender = client.kvorum_sender
        copied = plain.copy(**options)
        return wrap_openai(copied, team=sender.team, secret=sender.secret, cache=sender.cache)

    def get_websocket_url(client: Any) -> Any:
        if client.kvorum_sender.team is not None:
            raise endpoints.unsalted_error("a WebSocket")
        return vars(client).get("websocket_base_url")

    def set_websocket_url(client: Any, url: object) -> None:
        vars(client)["websocket_base_url"] = url

    members = {
        "__module__": sdk.__module__,
        "copy": copy_client,
        "with_options": copy_client,
        "websocket_base_url": property(get_websocket_url, set_websocket_url),
    }
    return type(sdk.__name__, (sdk,), members)


@dataclass(frozen=True, slots=True, repr=False)
class _Sender:
    """Sends requests through `client`, of the package `http`: httpx2 or httpx."""

    client: Any
    http: Any
    team: Id | None
    secret: str | bytes | None
    cache: SemanticCache | None

    def send(self, request: Any, **options: Any) -> Any:
        request, marked, call = self._prepare(self._salted(request))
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
            response = self.client.send(self._finish(request, marked, tokenized), **options)
            if call and _may_cache(request, response):
                if marked.body.get("stream"):
                    return _StreamRecorder(response, call).response
                call.store(response.read())
        except BaseException:
            if call:
                call.release()
            raise
        if call:
            call.release()
        return response

    async def asend(self, request: Any, **options: Any) -> Any:
        request, marked, call = self._prepare(self._salted(request))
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
            response = await send(self._finish(request, marked, tokenized), **options)
            if call and _may_cache(request, response):
                if marked.body.get("stream"):
                    return _StreamRecorder(response, call).response
                await call.store_async(await response.aread())
        except BaseException:
            if call:
                call.release()
            raise
        if call:
            call.release()
        return response

    def _salted(self, request: Any) -> Any:
        """Return a request with the team's salt; raises `InvalidArgumentError`."""
        if self.team is None or request.method != "POST":
            return request
        if not endpoints.needs_salt(request.url.path):
            return request
        if (body := self._json(request)) is None:
            raise endpoints.unsalted_error("a body that is not a JSON object")
        secret = self.secret or default_secret(None if self.cache is None else self.cache.store)
        body["cache_salt"] = team_salt(self.team, secret, body.get("cache_salt"))
        return self._copy(request, body)

    def _prepare(self, request: Any) -> tuple[Any, MarkedRequest | None, CachedCall | None]:
        """Return a request, which is ready to send unless it comes with a `MarkedRequest`."""
        path, server = request.url.path, str(request.url)
        if request.method != "POST" or not endpoints.may_save(path):
            return request, None, None
        if (given := self._json(request)) is None:
            _check_opaque(request)
            return request, None, None
        body = gathered(given, path)
        users = users_of(body, *map(request.headers.get, USER_HEADERS))
        body = with_user(body, users)
        if not endpoints.takes_params(path):
            body = outgoing(body, path)
            return request if body == given else self._copy(request, body), None, None
        is_chat = endpoints.ends_with(path, endpoints.CHAT)
        marked = MarkedRequest(body, server, is_chat=is_chat)
        if not is_chat or body.get("caching") is False:  # LiteLLM's older form of no-store
            return request, marked, None
        controls = directives(request.headers, body.get("cache"))
        call = CachedCall.of(
            self.cache, marked.body, server, users, controls, headers=request.headers
        )
        return request, marked, call

    def _json(self, request: Any) -> Json | None:
        try:
            body = json.loads(request.content)
        except (self.http.RequestNotRead, ValueError):
            return None
        return body if isinstance(body, dict) else None

    def _finish(self, request: Any, marked: MarkedRequest, tokenized: list[list[int]]) -> Any:
        return self._copy(request, outgoing(marked.finish(tokenized), request.url.path))

    def _probe(self, request: Any, body: Json) -> Any:
        probe = self._copy(request, body)
        root = request.url.path.rstrip("/").removesuffix(endpoints.CHAT).removesuffix("/v1")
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


def _check_opaque(request: Any) -> None:
    """Refuse a request that cannot be rewritten, such as an upload of audio, if it has a user."""
    path = request.url.path
    if endpoints.takes_salt(path):  # it should be JSON, and a stream could hide a user
        raise undeliverable_error("a body that is not a JSON object")
    fields = [field for field in getattr(request.stream, "fields", ()) if hasattr(field, "value")]
    is_in_form = any(_RESTRICTING_FIELD.match(f"{field.name}={field.value}") for field in fields)
    if is_in_form or any(map(request.headers.get, USER_HEADERS)):
        raise undeliverable_error(shown(path))


def _may_cache(request: Any, response: Any) -> bool:
    """Return whether a request has succeeded, and with the credentials of its scope.

    The HTTP client's `auth` and its hooks can replace those, but only as it sends the request.
    """
    sent = response.request.headers
    is_same = all(request.headers.get(name) == sent.get(name) for name in CREDENTIAL_HEADERS)
    return bool(response.is_success) and is_same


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
