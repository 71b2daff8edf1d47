"""Reads the deployment, the caller and the request from the arguments of a call in LiteLLM."""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import litellm
from litellm.litellm_core_utils.credential_accessor import CredentialAccessor
from litellm.utils import ProviderConfigManager

from kvorum.client.prompts.chat.marks import warn_unpinned
from kvorum.client.prompts.chat.params import Json
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_boolean

_VLLM_PROVIDERS: Final = ("hosted_vllm", "vllm")
_OPENAI_PROVIDERS: Final = ("aiohttp_openai", "custom_openai", "openai", "text-completion-openai")
_OTHER_PROVIDERS: Final = (
    "anthropic",
    "cohere",
    "huggingface",
    "infinity",
    "jina_ai",
    "mistral",
    "openai_like",
    "openrouter",
)
"""Beside LiteLLM's list of OpenAI-compatible providers, those whose API vLLM serves."""
_ROUTE_VARIABLES: Final = {
    "anthropic": ("ANTHROPIC_API_BASE", "ANTHROPIC_BASE_URL"),
    "cohere": ("COHERE_API_BASE",),
    "mistral": ("MISTRAL_API_BASE",),
    "openai": ("OPENAI_API_BASE",),
    "openrouter": ("OPENROUTER_API_BASE",),
}
"""The environment variables that redirect each vendor's pass-through route."""
_PROMPT_SETTINGS: Final = (
    "allowed_openai_params",
    "assistant_continue_message",
    "bos_token",
    "custom_prompt_dict",
    "ensure_alternating_roles",
    "eos_token",
    "final_prompt_value",
    "hf_model_name",
    "initial_prompt_value",
    "litellm_system_prompt",
    "merge_reasoning_content_in_choices",
    "roles",
    "supports_system_message",
    "user_continue_message",
)
_HEALTH_CHECK_TEAM: Final = "litellm-internal-health-check"


class Deployment(NamedTuple):
    """A server that may be vLLM.

    Attributes:
        is_vllm: whether the configuration says so.
        trusts_callers: whether callers may send embeddings and other connectors' parameters.
    """

    provider: str
    model: str
    url: str
    api_key: str | None
    is_vllm: bool
    trusts_callers: bool


def deployment_of(kwargs: Json) -> Deployment | None:
    """Return a call's deployment, or None if it is known not to be vLLM."""
    model = str(kwargs.get("model") or "")
    prefix = model.partition("/")[0]
    provider = kwargs.get("custom_llm_provider")
    if not (model or provider):
        return None
    if not provider:  # LiteLLM's own function for this may start a provider's sign-in
        by_name = litellm.model_cost.get(model, {}).get("litellm_provider", "openai")
        provider = prefix if prefix in litellm.provider_list else by_name
    if name := kwargs.get("litellm_credential_name"):
        given = {field: value for field, value in kwargs.items() if value is not None}
        kwargs = CredentialAccessor.get_credential_values(name) | given
    vendor = "openai" if provider in _OPENAI_PROVIDERS else provider
    url = str(
        kwargs.get("api_base")
        or kwargs.get("base_url")
        or os.environ.get(f"{vendor.upper()}_API_BASE")
        or os.environ.get(f"{vendor.upper()}_BASE_URL")
        or litellm.api_base
        or ""
    )
    declared = _flag(kwargs, "kvorum")
    is_vllm = declared or provider in _VLLM_PROVIDERS
    if declared is False or not (is_vllm or _is_self_hosted(vendor, url)):
        return None
    api_key = kwargs.get("api_key") or os.environ.get(f"{vendor.upper()}_API_KEY")
    is_trusted = bool(_flag(kwargs, "kvorum_trusted_callers"))
    return Deployment(
        provider, model.removeprefix(f"{provider}/"), url, api_key, is_vllm, is_trusted
    )


def may_forward_to_vllm(route: str) -> bool:
    """Return whether a pass-through route leads to a server that may be vLLM."""
    vendor = route.lstrip("/").partition("/")[0].removesuffix("_passthrough")
    urls = filter(None, map(os.environ.get, _ROUTE_VARIABLES.get(vendor, ())))
    return vendor == "vllm" or _is_self_hosted(vendor, next(urls, ""))


def serves_messages(deployment: Deployment, kwargs: Json) -> bool:
    """Return whether LiteLLM forwards /v1/messages untranslated, with only Anthropic's fields."""
    if "/v1/messages" in ((kwargs.get("model_info") or {}).get("supported_endpoints") or ()):
        return True
    if deployment.provider not in litellm.provider_list:
        return True
    config = ProviderConfigManager.get_provider_anthropic_messages_config(
        deployment.model, litellm.LlmProviders(deployment.provider)
    )
    return config is not None


def _flag(kwargs: Json, name: str) -> bool | None:
    value = (kwargs.get("model_info") or {}).get(name)
    return None if value is None else parse_boolean(str(value), f"model_info.{name}")


def _is_self_hosted(vendor: str, url: str) -> bool:
    """Return whether an API that vLLM serves has an address outside its vendor's domain."""
    if not url or vendor not in ("openai", *_OTHER_PROVIDERS, *litellm.openai_compatible_providers):
        return False
    name = vendor.partition("_")[0]
    host = f".{urlsplit(url).hostname}"
    return not host.endswith((f".{name}.com", f".{name}.ai", ".openai.azure.com"))


class Caller(NamedTuple):
    """Who made a call.

    Attributes:
        team: what its salt is derived from.
        group: the model name that it used.
        end_user: the user that the proxy found in the request.
        key_owner: the user that its key belongs to.
    """

    team: object = None
    group: object = None
    end_user: str | None = None
    key_owner: str | None = None
    is_health_check: bool = False


def caller_of(kwargs: Json) -> Caller:
    """Identify the caller by an object that no client can send as JSON."""
    for metadata in (kwargs.get("litellm_metadata"), kwargs.get("metadata")):
        key: Any = metadata.get("user_api_key_auth") if isinstance(metadata, dict) else None
        if metadata and hasattr(key, "team_id"):
            return Caller(
                team_of(key),
                metadata.get("model_group"),
                key.end_user_id or metadata.get("user_api_key_end_user_id"),
                key.user_id,
                key.team_id == key.api_key == _HEALTH_CHECK_TEAM,
            )
    if "litellm.proxy.proxy_server" in sys.modules:  # a caller of the proxy that is not identified
        return Caller(["request", secrets.token_hex(16)])
    return Caller()


def team_of(key: Any) -> object:
    """Return a key's team, or else something that only this key or signed-in user has."""
    if key.team_id:
        return key.team_id
    return ["user", key.user_id] if key.user_id and not key.api_key else ["key", key.api_key]


def headers_of(kwargs: Json) -> dict[str, str]:
    """Return the headers of the request to the proxy, with lowercase names."""
    headers = (kwargs.get("proxy_server_request") or {}).get("headers") or {}
    return {name.lower(): value for name, value in headers.items()}


def forwarded_headers(kwargs: Json) -> dict[str, str]:
    """Return the headers that LiteLLM adds to its request to the deployment."""
    return {**(kwargs.get("headers") or {}), **(kwargs.get("extra_headers") or {})}


def prompt_settings_of(kwargs: Json) -> Json:
    """Return LiteLLM's own arguments that change the prompt or the response after the hook."""
    return {name: kwargs[name] for name in _PROMPT_SETTINGS if kwargs.get(name) is not None}


def cache_controls_of(kwargs: Json) -> object:
    """Return the `cache` argument without the entries of LiteLLM that are no directives.

    The caller's body would not do, because keys, deployments and guardrails also add directives.
    """
    controls = kwargs.get("cache")
    if not isinstance(controls, Mapping):
        return controls
    return {name: value for name, value in controls.items() if not _is_bookkeeping(name, value)}


def _is_bookkeeping(name: str, value: object) -> bool:
    """Recognize LiteLLM's own entries by attributes, which a caller's JSON cannot have."""
    if name == "_caller_message_count":
        return isinstance(getattr(value, "count", None), int)
    # The policy of a key, a user or a team may forbid caching.
    return name == "_semantic_cache_policy" and getattr(value, "scope", None) == "global"


def chunks_of(stream: object) -> list[Any]:
    """Return the list in which a stream records the server's chunks, before any translation."""
    source = getattr(stream, "_source_iterator", stream)
    chat = getattr(source, "litellm_custom_stream_wrapper", stream)  # in the Responses bridge
    chunks = getattr(chat, "chunks", None)
    return chunks if isinstance(chunks, list) else []


def restricted(body: Json) -> Json:
    """Return a request without the inputs that vLLM reserves for trusted callers.

    Raises:
        InvalidArgumentError: it has embeddings.
    """
    if body.get("prompt_embeds") or _has_embeddings([body.get("messages"), body.get("input")]):
        raise InvalidArgumentError("this model accepts no embeddings as input", field="messages")
    body = dict(body)
    transfer = body.pop("kv_transfer_params", None)
    if isinstance(transfer, Mapping) and "kvorum" in transfer:
        body["kv_transfer_params"] = {"kvorum": transfer["kvorum"]}
    return body


def _has_embeddings(value: object) -> bool:
    if isinstance(value, Mapping):  # vLLM recognizes a part by its type, or else by its fields
        is_part = any(str(name).endswith("_embeds") for name in (*value, value.get("type")))
        return is_part or _has_embeddings([value.get("content"), value.get("output")])
    return isinstance(value, list) and any(map(_has_embeddings, value))


def with_injected_marks(messages: list[Json], points: list[Json]) -> list[Json]:
    """Apply `cache_control_injection_points`, which LiteLLM does only after the hook."""
    marked = list(messages)
    for point in points:
        if point.get("location") != "message":
            warn_unpinned("an injection point is not a message")
            continue
        for at, message in enumerate(marked):
            if point.get("index") is None:
                is_target = message.get("role") == point.get("role")
            else:
                is_target = str(point["index"]) in (str(at), str(at - len(marked)))
            if is_target:
                marked[at] = {"cache_control": point.get("control") or {}} | message
    return marked
