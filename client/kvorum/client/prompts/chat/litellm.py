"""The hook for LiteLLM's proxy; see docs/guides/openai.md."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from litellm import BadRequestError, ModelResponse
from litellm.integrations.custom_logger import CustomLogger
from litellm.llms.custom_httpx.http_handler import get_async_httpx_client
from litellm.utils import filter_out_litellm_params

from kvorum.client.prompts.chat.marks import TOKENIZE_S, Json, MarkedRequest, team_salt
from kvorum.client.prompts.chat.responses import CachedCall
from kvorum.client.prompts.semantic.cache import SemanticCache
from kvorum.core.errors import InvalidArgumentError

__all__ = ["KvorumHook", "hook"]

_PROVIDER: Final = "hosted_vllm"
_CALLS: Final = ("acompletion", "atext_completion", "aresponses")
_EXTRA_FIELDS: Final = ("cache_salt", "kv_transfer_params")
_TRANSPORT_FIELDS: Final = ("timeout", "stream_timeout", "max_retries", "extra_headers")
_CHUNKS_MAX: Final = 65_536


class KvorumHook(CustomLogger):  # type: ignore[misc]  # LiteLLM is untyped here
    """Does what `wrap_openai` does, for the proxy's `hosted_vllm/` models.

    A request's team is that of its key. A key without a team shares nothing with other keys.

    Args:
        secret: makes the teams' salts unguessable; None reads LITELLM_SALT_KEY, or else
            LITELLM_MASTER_KEY.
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
        self._salt = lambda team, own: team_salt(team, secret, own)
        self._cache = cache
        self._calls: WeakKeyDictionary[object, CachedCall] = WeakKeyDictionary()

    async def async_pre_call_deployment_hook(self, kwargs: Json, call_type: Any) -> Json | None:
        """Internal: rewrite a request once its deployment is known."""
        provider, _, model = str(kwargs.get("model")).partition("/")
        if provider != _PROVIDER or getattr(call_type, "value", None) not in _CALLS:
            return None
        extra, (team, group) = kwargs.get("extra_body") or {}, _caller(kwargs)
        given = filter_out_litellm_params(kwargs).items()
        body = {**extra, **{x: y for x, y in given if y is not None and x not in _TRANSPORT_FIELDS}}
        body |= {"model": model, "cache_salt": self._salt(team, body.get("cache_salt"))}
        url = str(kwargs.get("api_base") or os.environ.get("HOSTED_VLLM_API_BASE"))
        try:
            marked = MarkedRequest(body, url)
        except InvalidArgumentError as error:
            raise BadRequestError(str(error), model, _PROVIDER) from None
        call = CachedCall.of(self._cache, marked.body, group or url)
        if call and (task := asyncio.current_task()):
            task.add_done_callback(lambda done: call.release() if done.cancelled() else None)
            await call.wait_async()
            if call.hit:
                return kwargs | {"mock_response": ModelResponse(**call.hit)}
            self._calls[kwargs["litellm_logging_obj"]] = call
        body = marked.finish(await _tokenize(marked.probes, url, kwargs.get("api_key")))
        kept = {x: y for x, y in kwargs.items() if x not in (*_EXTRA_FIELDS, "cache_control")}
        kept |= {name: body[name] for name in ("messages", "tools") if name in body}
        return kept | {"extra_body": {**extra, **{x: body[x] for x in _EXTRA_FIELDS if x in body}}}

    async def async_post_call_success_deployment_hook(
        self, request_data: Json, response: Any, call_type: Any
    ) -> None:
        """Internal: cache a completion."""
        if isinstance(response, ModelResponse) and (call := self._take(request_data)):
            await call.store_async(response.model_dump(mode="json"))

    async def async_post_call_failure_deployment_hook(
        self, request_data: Mapping[str, Any], *_: Any, **__: Any
    ) -> None:
        """Internal: let equal requests proceed."""
        if call := self._take(request_data):
            call.release()

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: Any, request_data: Json
    ) -> AsyncIterator[Any]:
        """Internal: cache a stream that is read to its end."""
        call, chunks = self._take(request_data), list[Json]()
        try:
            async for chunk in response:
                if call and len(chunks) < _CHUNKS_MAX and hasattr(chunk, "model_dump"):
                    chunks.append(chunk.model_dump(mode="json", exclude_none=True))
                yield chunk
            if call:
                await call.store_async(chunks)
        finally:
            if call:
                call.release()

    def _take(self, request: Mapping[str, Any]) -> CachedCall | None:
        key = request.get("litellm_logging_obj")
        return None if key is None else self._calls.pop(key, None)


def _caller(kwargs: Json) -> tuple[object, object]:
    """Return a request's team and model group, from an object that no client can send as JSON."""
    for metadata in (kwargs.get("litellm_metadata"), kwargs.get("metadata")):
        key: Any = metadata.get("user_api_key_auth") if isinstance(metadata, dict) else None
        if metadata and hasattr(key, "team_id"):
            return key.team_id or ["key", key.api_key], metadata.get("model_group")
    return None, None


async def _tokenize(probes: list[Json], api_base: str, api_key: str | None) -> list[list[int]]:
    url, tokenized = api_base.rstrip("/").removesuffix("/v1") + "/tokenize", []
    api_key = api_key or os.environ.get("HOSTED_VLLM_API_KEY")
    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    with suppress(Exception):  # LiteLLM raises errors of several packages
        for probe in probes:
            client = get_async_httpx_client(_PROVIDER)
            reply = await client.post(url, json=probe, headers=headers, timeout=TOKENIZE_S)
            tokenized.append(list(reply.json()["tokens"]))
    return tokenized


hook: Final = KvorumHook()
"""A hook with the defaults, for `callbacks` in the proxy's configuration."""
