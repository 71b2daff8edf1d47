"""Decides which chat requests use the response cache, and which responses it may hold."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from kvorum.client.prompts.chat.marks import metadata_of
from kvorum.client.prompts.chat.params import Json, kvorum_params
from kvorum.client.prompts.salts import is_unsaved
from kvorum.client.prompts.schemas import compile_schema
from kvorum.core.errors import InvalidArgumentError

NO_CACHE: Final = "no-cache"
CREDENTIAL_HEADERS: Final = ("api-key", "authorization", "cookie", "x-api-key")
_UNCACHED: Final = ("logprobs", "return_token_ids", "audio", "repetition_detection")
_HAS_REGEX: Final = re.compile('"pattern": "|"patternProperties":')
_FINISHED: Final = ("stop", "tool_calls")
_NOT_IN_SCOPE: Final = frozenset(
    "cache kv_transfer_params messages metadata model prompt_cache_key prompt_cache_options "  # noqa: SIM905
    "request_id safety_identifier store stream stream_options user".split()
)
_ROUTING_METADATA: Final = ("guardrails", "tags")
"""Keys of `metadata` by which LiteLLM's proxy chooses a deployment, or changes the request."""
_NEUTRAL_HEADER: Final = re.compile(
    r"""accept(-encoding)?|connection|content-(length|type)|host|user-agent|x-stainless-.*
    |cache-control|pragma|idempotency-key
    |x-litellm-(customer|end-user|call|session)-id|.*(request|correlation|trace)-id
    |traceparent|tracestate|baggage|b3|x-b3-.*|sentry-trace|x-datadog-.*|x-cloud-trace-context""",
    re.VERBOSE,
)
"""Headers for transport and tracing, and those that the cache reads itself."""


def is_ordinary(body: Mapping[str, Any]) -> bool:
    """Return whether a request is for a chat completion, and needs nothing but its messages."""
    if not (body.get("model") and body.get("messages")):
        return False
    if any(map(body.get, _UNCACHED)) or body.get("prompt_logprobs") is not None:
        return False
    if is_unsaved(body.get("cache_salt")):
        return False
    may_save = kvorum_params(body).get("save", True) is True
    # The parameters of other connectors start transfers, or replace the prompt.
    return may_save and set(body.get("kv_transfer_params") or ()) <= {"kvorum"}


def scope_params(body: Mapping[str, Any], headers: Mapping[str, str]) -> Json:
    """Return what can change the answer, besides the model, the messages and the user.

    An unknown field or header counts, because a gateway may choose the model by it. So do
    credentials, because it may answer each caller differently, or refuse one.
    """
    params = {name: value for name, value in body.items() if name not in _NOT_IN_SCOPE}
    metadata = metadata_of(body, "metadata")
    params |= {f"metadata {name}": metadata[name] for name in _ROUTING_METADATA if name in metadata}
    for name, value in headers.items():
        if not _NEUTRAL_HEADER.fullmatch(name.lower()):
            params[f"header {name.lower()}"] = value
    return params


def directives(headers: Mapping[str, str], controls: object) -> set[str]:
    """Return the names of the cache directives in lowercase headers and LiteLLM's `cache` field."""
    listed = f"{headers.get('cache-control', '')},{headers.get('pragma', '')}".split(",")
    names = {item.partition("=")[0].strip().lower() for item in listed}
    if isinstance(controls, Mapping):
        for name, value in controls.items():
            default = name == "use-cache"
            if value is not None and value is not default:
                names.add(name)
    elif controls not in (None, True):
        names.add("no-store")
    return names - {""}


def is_usable(completion: Json, body: Mapping[str, Any]) -> bool:
    """Return whether a completion is whole and has the requested form, so that none is retried."""
    choices = completion.get("choices") or ()
    if completion.get("error") or len(choices) != (body.get("n") or 1):
        return False
    return all(_is_finished(choice) and _has_answer(choice["message"], body) for choice in choices)


def _is_finished(choice: Json) -> bool:
    # LiteLLM reports reasons that it does not know, such as vLLM's "abort", as "stop".
    original = (choice.get("provider_specific_fields") or {}).get("native_finish_reason")
    return (original or choice.get("finish_reason")) in _FINISHED


def _has_answer(message: Json, body: Mapping[str, Any]) -> bool:
    if message.get("refusal"):
        return False
    if calls := message.get("tool_calls"):
        return all(_is_valid_call(call.get("function") or {}, body) for call in calls)
    if body.get("tool_choice") not in (None, "auto", "none"):
        return False
    text = message.get("content") or ""
    response_format = body.get("response_format") or {}
    if response_format.get("type") in ("json_object", "json_schema"):
        return _conforms(text, (response_format.get("json_schema") or {}).get("schema"))
    structured = body.get("structured_outputs") or {}
    if structured.get("json") or structured.get("json_object"):
        schema = structured.get("json")
        return _conforms(text, json.loads(schema) if isinstance(schema, str) else schema)
    choices = structured.get("choice")
    return text in choices if choices else bool(text.strip())


def _is_valid_call(call: Json, body: Mapping[str, Any]) -> bool:
    functions = [tool.get("function") or {} for tool in body.get("tools") or ()]
    schemas = {function.get("name"): function.get("parameters") for function in functions}
    if schemas and call.get("name") not in schemas:
        return False
    return _conforms(call.get("arguments") or "", schemas.get(call.get("name")))


def _conforms(text: str, schema: object) -> bool:
    """Return whether text is JSON, and valid for the schema as far as that can be checked."""
    try:
        value = msgspec.json.decode(text)  # unlike `json`, it rejects NaN
    except msgspec.DecodeError:
        return False
    # A caller's regular expression could take unlimited time in a gateway.
    if isinstance(schema, Mapping) and not _HAS_REGEX.search(json.dumps(schema)):
        with suppress(InvalidArgumentError):  # an unsupported schema, or jsonschema is absent
            return compile_schema(schema)(value) is None
    return True
