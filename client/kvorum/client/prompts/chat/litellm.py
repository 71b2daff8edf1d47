"""The hook for LiteLLM's proxy; see docs/guides/openai.md."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from litellm import BadRequestError, ModelResponse
from litellm.integrations.custom_logger import CustomLogger
from litellm.llms.custom_httpx.http_handler import get_async_httpx_client
from litellm.utils import filter_out_litellm_params

from kvorum.client.prompts.chat import endpoints
from kvorum.client.prompts.chat.cacheable import directives
from kvorum.client.prompts.chat.litellm_calls import (
    Caller,
    Deployment,
    cache_controls_of,
    caller_of,
    chunks_of,
    deployment_of,
    forwarded_headers,
    headers_of,
    may_forward_to_vllm,
    prompt_settings_of,
    restricted,
    serves_messages,
    team_of,
    with_injected_marks,
)
from kvorum.client.prompts.chat.marks import (
    TOKENIZE_S,
    USER_HEADERS,
    MarkedRequest,
    has_marks,
    outgoing,
    team_salt,
    users_of,
    warn_inner_marks,
    warn_unpinned,
)
from kvorum.client.prompts.chat.params import TRANSFER, XARGS, Json, gathered, with_user
from kvorum.client.prompts.chat.responses import CachedCall
from kvorum.client.prompts.chat.team_secret import default_secret
from kvorum.client.prompts.semantic.cache import SemanticCache
from kvorum.core.errors import InvalidArgumentError

__all__ = ["KvorumHook", "hook"]

_LOG: Final = logging.getLogger(__name__)

_PROVIDER: Final = "hosted_vllm"
_CHAT: Final = "acompletion"
_GENERATING: Final = {
    _CHAT: endpoints.CHAT,
    "atext_completion": "/completions",
    "aresponses": "/responses",
}
_POOLING: Final = {"aembedding": "/embeddings", "arerank": "/rerank"}
"""LiteLLM's kinds of calls, and the endpoints that they go to."""
_TRANSLATED: Final = ("agenerate_content", "agenerate_content_stream")
"""Calls that LiteLLM turns into one of `_GENERATING`, for which it runs the hook again."""
_POOLING_SALT: Final = "kvorum_cache_salt"
_WITHOUT_KV: Final = re.compile(
    "cancel|delete|file|get_|image|list|mcp|moderation|retrieve|search|send_message|speech|video"
)
_EXTRA_FIELDS: Final = ("cache_salt", TRANSFER, XARGS)
_MARKED_FIELDS: Final = ("cache_control", "messages", "tools")
_REWRITTEN_FIELDS: Final = (*_EXTRA_FIELDS, "cache_control", "extra_body")
_NOT_FROM_MODEL: Final = ("mock_response", "mock_tool_calls")
_FROM_TEMPLATE: Final = ("prompt_id", "prompt_variables")
"""With these, LiteLLM builds the prompt after the hook, from a template that may change."""
_TRANSPORT_FIELDS: Final = ("timeout", "stream_timeout", "max_retries", "extra_headers")
_CHUNKS_MAX: Final = 65_536


class _TeamSalt(str):
    """A salt from the hook, which runs twice for a translated call. JSON has no such type."""

    __slots__ = ()


def _default_secret(cache: SemanticCache | None) -> str | bytes:
    # A master key in the configuration file is read only after the hook has been created.
    master_key = getattr(sys.modules.get("litellm.proxy.proxy_server"), "master_key", None)
    return master_key or default_secret(None if cache is None else cache.store)


class KvorumHook(CustomLogger):  # type: ignore[misc]  # LiteLLM is untyped here
    """Does what `wrap_openai` does, for the proxy's models that vLLM serves.

    A request's team is that of its key. A key without a team shares nothing with other keys.

    Args:
        secret: makes the teams' salts unguessable; None takes LITELLM_SALT_KEY, or else the
            proxy's master key, or else the default of `wrap_openai`.
        cache: answers a chat request with the response to an earlier one of the same meaning.
    """

    def __init__(
        self, *, secret: str | bytes | None = None, cache: SemanticCache | None = None
    ) -> None:
        super().__init__()
        secret = (
            secret or os.environ.get("LITELLM_SALT_KEY") or os.environ.get("LITELLM_MASTER_KEY")
        )
        self._salt: Callable[[object, object], str]  # hides the secret from logs of attributes
        self._salt = lambda team, own: team_salt(team, secret or _default_secret(cache), own)
        self._cache = cache
        self._calls: WeakKeyDictionary[object, CachedCall] = WeakKeyDictionary()
        self._targets: WeakKeyDictionary[CachedCall, object] = WeakKeyDictionary()
        self._received: WeakKeyDictionary[CachedCall, list[Any]] = WeakKeyDictionary()

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: Json, call_type: str
    ) -> Json:
        """Internal: rewrite a request to a provider's pass-through route, such as /vllm/."""
        key, route = user_api_key_dict, user_api_key_dict.request_route or ""
        if call_type != "pass_through_endpoint" or not may_forward_to_vllm(route):
            return data
        # An upload of audio also arrives here without a body.
        if not filter_out_litellm_params(data) and "/audio/" not in route:
            return data
        with _as_bad_request(data):
            caller = Caller(team_of(key), end_user=key.end_user_id)
            return self._pass_through(route, restricted(data), caller)

    async def async_pre_call_deployment_hook(self, kwargs: Json, call_type: Any) -> Json | None:
        """Internal: rewrite a request once its deployment is known, or refuse it."""
        if earlier := self._take(kwargs):  # this is its retry or fallback
            earlier.release()
        getattr(kwargs.get("litellm_logging_obj"), "model_call_details", {}).pop(
            _POOLING_SALT, None
        )
        kind = str(getattr(call_type, "value", "this kind of request"))
        with _as_bad_request(kwargs):
            deployment, caller = deployment_of(kwargs), caller_of(kwargs)
            if deployment is None or caller.is_health_check or _WITHOUT_KV.search(kind):
                return None
            if kind in _GENERATING:
                return await self._generate(kwargs, deployment, caller, _GENERATING[kind])
            return self._other_call(kind, kwargs, deployment, caller)

    def _other_call(self, kind: str, kwargs: Json, deployment: Deployment, caller: Caller) -> Json:
        is_messages = kind == "anthropic_messages"
        if kind in _TRANSLATED or (is_messages and not serves_messages(deployment, kwargs)):
            warn_inner_marks(kwargs)
            return kwargs
        if kind == "allm_passthrough_route" and isinstance(body := kwargs.get("json"), dict):
            body = body if deployment.trusts_callers else restricted(body)
            return kwargs | {"json": self._pass_through(kwargs["endpoint"], body, caller)}
        if path := _POOLING.get(kind):
            body, _ = self._request(kwargs, deployment, caller, path)
            salt = outgoing(body, path)["cache_salt"]
            kwargs["litellm_logging_obj"].model_call_details[_POOLING_SALT] = salt
            return _with_body(kwargs, {"cache_salt": salt})
        raise endpoints.unsalted_error(
            f"{kind} for the provider {deployment.provider}",
            "use another API, or set the model's model_info.kvorum to false if teams may share it",
        )

    def log_pre_api_call(self, model: str, messages: Any, kwargs: Json) -> None:
        """Internal: add the salt where LiteLLM ignores `extra_body`, as it does for reranking."""
        if salt := kwargs.get(_POOLING_SALT):
            kwargs["additional_args"]["complete_input_dict"]["cache_salt"] = salt

    def _pass_through(self, path: str, body: Json, caller: Caller) -> Json:
        if not endpoints.needs_salt(path):
            return body
        if has_marks(body):
            warn_unpinned("the request uses a pass-through route")
        salt = self._salt(caller.team, body.get("cache_salt"))
        body = gathered(body, path) | {"cache_salt": salt}
        return outgoing(with_user(body, users_of(body, caller.end_user)), path)

    def _request(
        self, kwargs: Json, deployment: Deployment, caller: Caller, path: str
    ) -> tuple[Json, list[object]]:
        """Return the `gathered` body for vLLM, with its marks, and the names of its user."""
        given = filter_out_litellm_params(kwargs).items()
        body = {name: x for name, x in given if x is not None and name not in _TRANSPORT_FIELDS}
        body |= {"model": deployment.model, **(kwargs.get("extra_body") or {})}
        if not deployment.trusts_callers:
            body = restricted(body)
        body = gathered(body, path)
        # `_with_body` keeps LiteLLM from dropping this field, so only Kvorum's key may be in it.
        if any(XARGS in str(dropped) for dropped in kwargs.get("additional_drop_params") or ()):
            body.pop(XARGS, None)
        if not isinstance(own := body.get("cache_salt"), _TeamSalt):
            body["cache_salt"] = self._salt(caller.team, own)
        users = users_of(kwargs | body, *map(headers_of(kwargs).get, USER_HEADERS), caller.end_user)
        return with_user(body, users), users

    async def _generate(
        self, kwargs: Json, deployment: Deployment, caller: Caller, path: str
    ) -> Json:
        body, users = self._request(kwargs, deployment, caller, path)
        is_chat = path == endpoints.CHAT
        points = kwargs.get("cache_control_injection_points")
        if not deployment.is_vllm:  # its marks may be meant for another kind of server
            if points or has_marks(body):
                warn_unpinned("the model is neither hosted_vllm/ nor has model_info.kvorum")
            return _with_body(kwargs, outgoing(body, path))
        if not is_chat:
            warn_inner_marks(kwargs)
        elif points:
            body["messages"] = with_injected_marks(body["messages"], points)
        marked = MarkedRequest(body, deployment.url, is_chat=is_chat)
        server = caller.group or deployment.url
        if caller.key_owner:
            server = [server, caller.key_owner]
        controls = directives(headers_of(kwargs), cache_controls_of(kwargs))
        # The router sets `caching` itself, so only the caller's own body counts.
        sent = (kwargs.get("proxy_server_request") or {}).get("body") or {}
        is_unknown = any(map(kwargs.get, (*_NOT_FROM_MODEL, *_FROM_TEMPLATE)))
        is_batch = "," in str(sent.get("model"))  # its concurrent calls share one logging object
        is_cached = is_chat and not (is_unknown or is_batch) and sent.get("caching") is not False
        call = CachedCall.of(
            self._cache if is_cached else None,
            marked.body | prompt_settings_of(kwargs),
            server,
            users,
            controls,
            headers=forwarded_headers(kwargs),
        )
        if call and (task := asyncio.current_task()):
            task.add_done_callback(lambda done: call.release() if done.cancelled() else None)
            await call.wait_async()
            if call.hit:
                return _with_body(kwargs, marked.body) | {
                    "mock_response": ModelResponse(**call.hit)
                }
            self._calls[kwargs["litellm_logging_obj"]] = call
            self._targets[call] = _target(kwargs)
        body = marked.finish(await _tokenize(marked.probes, deployment))
        return _with_body(kwargs, outgoing(body, path))

    async def async_post_call_success_deployment_hook(
        self, request_data: Json, response: Any, call_type: Any
    ) -> None:
        """Internal: cache a completion."""
        if isinstance(response, ModelResponse) and (call := self._take(request_data)):
            if self._targets[call] == _target(request_data):
                await call.store_async(response.model_dump(mode="json"))
            call.release()

    async def async_post_call_failure_deployment_hook(
        self, request_data: Mapping[str, Any], *_: Any, **__: Any
    ) -> None:
        """Internal: let equal requests proceed."""
        if call := self._take(request_data):
            call.release()

    async def async_post_call_response_headers_hook(
        self, data: Json, user_api_key_dict: Any, response: Any, *_: Any, **__: Any
    ) -> None:
        """Internal: find the list in which a stream records the chunks that the server sent."""
        key = data.get("litellm_logging_obj")
        if key is not None and (call := self._calls.get(key)):
            self._received[call] = chunks_of(response)

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: Any, request_data: Json
    ) -> AsyncIterator[Any]:
        """Internal: cache a stream that is read to its end."""
        key = request_data.get("litellm_logging_obj")
        call = None if key is None else self._calls.get(key)
        try:
            async for chunk in response:
                yield chunk
            # A fallback within the stream replaces the call.
            if call and self._calls.get(key) is call:
                chunks = await asyncio.to_thread(_dump_stream, self._received.get(call, []))
                await call.store_async(chunks)
        finally:
            if last := self._take(request_data):
                last.release()

    def _take(self, request: Mapping[str, Any]) -> CachedCall | None:
        key = request.get("litellm_logging_obj")
        return None if key is None else self._calls.pop(key, None)


def _target(kwargs: Json) -> object:
    """Return what distinguishes the calls that one request makes to several deployments."""
    return kwargs.get("model"), (kwargs.get("model_info") or {}).get("id")


def _dump_stream(chunks: list[Any]) -> list[Json]:
    """Return the server's chunks as JSON data, or none if there are too many.

    Those that the caller gets may be of another API, and end with "stop" even if they are cut off.
    """
    if len(chunks) > _CHUNKS_MAX:
        return []
    return [chunk.model_dump(mode="json", exclude_none=True) for chunk in chunks]


@contextmanager
def _as_bad_request(kwargs: Json) -> Iterator[None]:
    try:
        yield
    except InvalidArgumentError as error:
        raise BadRequestError(str(error), str(kwargs.get("model")), _PROVIDER) from None


def _with_body(kwargs: Json, body: Json) -> Json:
    """Return the arguments that make LiteLLM send `body`, and none that could undo its salt."""

    def updated(fields: Json) -> Json:
        kept = {name: value for name, value in fields.items() if name not in _REWRITTEN_FIELDS}
        return kept | {
            name: body[name] for name in _MARKED_FIELDS if name in fields and name in body
        }

    extra = updated(kwargs.get("extra_body") or {})
    extra |= {name: body[name] for name in _EXTRA_FIELDS if name in body}
    extra["cache_salt"] = _TeamSalt(body["cache_salt"])
    result = updated(kwargs) | {"extra_body": extra}
    if dropped := kwargs.get("additional_drop_params"):
        protected = (*_EXTRA_FIELDS, "extra_body")
        result["additional_drop_params"] = [
            path for path in dropped if not any(name in str(path) for name in protected)
        ]
    return result


async def _tokenize(probes: list[Json], deployment: Deployment) -> list[list[int]]:
    url = deployment.url.rstrip("/").removesuffix("/v1") + "/tokenize"
    api_key, tokenized = deployment.api_key, []
    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    with suppress(Exception):  # LiteLLM raises errors of several packages
        for probe in probes:
            client = get_async_httpx_client(_PROVIDER)
            reply = await client.post(url, json=probe, headers=headers, timeout=TOKENIZE_S)
            tokenized.append(list(reply.json()["tokens"]))
    return tokenized


# LiteLLM sets context variables in a finalizer. Before 3.12, a garbage collection can run that in
# the middle of another operation on the context, which then uses freed memory.
if sys.version_info < (3, 12):
    _LOG.warning(
        "LiteLLM can crash on Python 3.11 after a streamed response, with or without Kvorum's "
        "hook: run the proxy on Python 3.12 or newer"
    )

hook: Final = KvorumHook()
"""A hook with the defaults, for `callbacks` in the proxy's configuration."""
