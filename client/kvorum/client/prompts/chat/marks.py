"""Turns the cache marks of a chat request into parameters for the vLLM connector. It does no I/O.

A mark's position in tokens depends on the server's chat template. The server therefore tokenizes
the request as it is, and with a sentinel after the mark; the two differ from that position on.
"""

from __future__ import annotations

import functools
import hashlib
import hmac
import json
import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

from kvorum.client.prompts.chat.params import (
    Json,
    delivered,
    has_pins,
    kvorum_params,
    reaches_connector,
    with_params,
)
from kvorum.client.prompts.records import identifier
from kvorum.client.prompts.salts import is_unsaved, unsaved_salt
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.values import parse_duration

_LOG: Final = logging.getLogger(__name__)

_Place: TypeAlias = tuple[int, int]
"""The message and the part that follow a mark, or `_TOOLS` and the tool."""

TOKENIZE_S: Final = 10.0
"""Time limit of a request to vLLM's /tokenize."""
USER_HEADERS: Final = ("x-litellm-customer-id", "x-litellm-end-user-id")
_MARKS_MAX: Final = 4
_DEFAULT_TTLS: Final = {"cache_control": "5m", "prompt_cache_breakpoint": "30m"}
_TOOLS: Final = -1
_SENTINEL: Final = {"type": "text", "text": "\u00b6"}
_SENTINEL_TOOL: Final = {"type": "function", "function": {"name": "_", "description": "_"}}
_TEMPLATE_FIELDS: Final = (
    "model",
    "tools",
    "chat_template",
    "chat_template_kwargs",
    "add_special_tokens",
    "media_io_kwargs",
    "mm_processor_kwargs",
)
_POSITION_TTL_S: Final = 60
_POSITIONS_MAX: Final = 4_096
_POSITIONS: Final[dict[bytes, int]] = {}
"""The tokens before recent marks; 0 if the server did not tell."""


def team_salt(team: object, secret: str | bytes, own_salt: object) -> str:
    """Return the cache salt of a team. A request's own salt only divides the team further."""
    key = secret.encode() if isinstance(secret, str) else secret
    salt = hmac.new(key, json.dumps([identifier(team), own_salt]).encode(), "sha256").hexdigest()
    return unsaved_salt(salt) if is_unsaved(own_salt) else salt


def users_of(body: Mapping[str, Any], *others: object) -> list[Any]:
    """Return every name that a `gathered` request has for its user. It is filed under the first.

    `others` come from outside the body, such as from `USER_HEADERS`.
    """
    names = [kvorum_params(body).get("user"), *others]
    names += [body.get("user"), body.get("safety_identifier")]
    names.append(metadata_of(body, "metadata").get("user_id"))
    names.append(metadata_of(body, "litellm_metadata").get("user"))
    names = [name for name in names if name or type(name) is int]  # 0 is an id, False is not
    return [name for at, name in enumerate(names) if name not in names[:at]]


def metadata_of(body: Mapping[str, Any], field: str) -> Mapping[str, Any]:
    """Return a request's metadata, which LiteLLM also accepts as JSON text."""
    metadata = body.get(field)
    if isinstance(metadata, str):
        with suppress(ValueError):
            metadata = json.loads(metadata)
    return metadata if isinstance(metadata, Mapping) else {}


def has_marks(value: object) -> bool:
    """Return whether JSON data has a mark at any depth."""
    if isinstance(value, Mapping):
        is_marked = any(value.get(field) is not None for field in _DEFAULT_TTLS)
        return is_marked or has_marks(list(value.values()))
    return isinstance(value, list) and any(map(has_marks, value))


@functools.cache
def warn_unpinned(reason: str) -> None:
    """Log once per process and reason that marks pin nothing."""
    _LOG.warning("cache marks ignored: %s", reason)


def warn_inner_marks(body: Mapping[str, Any]) -> None:
    """Warn of marks within the prompt of an API that /tokenize cannot render."""
    prompt = [body.get(field) for field in ("input", "instructions", "messages", "system", "tools")]
    if has_marks(prompt) or body.get("cache_control_injection_points"):
        warn_unpinned("outside of chat completions, only a mark on the whole request pins")


def outgoing(body: Json, path: str) -> Json:
    """Return a request as it is `delivered`, and warn if vLLM will drop its pins."""
    if has_pins(body) and not reaches_connector(body, path):
        warn_unpinned("vLLM drops the pins of a beam search, and of requests that do not generate")
    return delivered(body, path)


class MarkedRequest:
    """A `gathered` request to `server`. Send each of `probes` to /tokenize, and then call `finish`.

    Attributes:
        body: a copy of the request without its marks.
        probes: empty if the positions of all marks are known.

    Raises:
        InvalidArgumentError: a mark is malformed.
    """

    def __init__(self, body: Mapping[str, Any], server: str, *, is_chat: bool = True) -> None:
        self._marks: dict[_Place, float] = {}
        messages, tools = body.get("messages"), body.get("tools")
        self._messages = [*messages] if is_chat and isinstance(messages, list) else []
        self._end = len(self._messages), 0
        self.body: Json = self._strip(body, self._end)
        self._params = kvorum_params(self.body)
        if self._messages:
            self._messages = [self._strip_message(x, at) for at, x in enumerate(self._messages)]
            self.body["messages"] = self._messages
            if isinstance(tools, list):
                self.body["tools"] = [self._strip(x, (_TOOLS, at)) for at, x in enumerate(tools, 1)]
        else:
            warn_inner_marks(body)
        is_valid = all(isinstance(one, dict) for one in self._messages)
        places = sorted(self._marks) if is_valid else []
        self._places = places[:1] + places[1:][1 - _MARKS_MAX :]
        self._template = {name: self.body[name] for name in _TEMPLATE_FIELDS if self.body.get(name)}
        self._keys = {at: self._key(at, server) for at in self._places if at != self._end}
        self._tokens = {at: _POSITIONS.get(key) for at, key in self._keys.items()}
        self._unknown = [at for at, tokens in self._tokens.items() if tokens is None]
        whole = self._template | {"messages": self._messages}
        self.probes = [whole, *(whole | self._probe(at) for at in self._unknown)]
        if not self._unknown:
            self.probes = []

    def finish(self, tokenized: Sequence[Sequence[int]]) -> Json:
        """Return the request with its pins. `tokenized` is from the probes that succeeded."""
        if len(tokenized) < len(self.probes):
            _LOG.warning("cache marks ignored: the request to vLLM's /tokenize failed")
        if len(_POSITIONS) > _POSITIONS_MAX:
            _POSITIONS.clear()
        for number, at in enumerate(self._unknown, 1):
            count = common_prefix(tokenized[0], tokenized[number]) if tokenized[number:] else 0
            is_rendered = count and tokenized[0] != tokenized[number]  # a template may omit tools
            self._tokens[at] = _POSITIONS[self._keys[at]] = count if is_rendered else 0
        params = dict(self._params)
        pins: list[Json] = [
            {"pin_tokens": self._tokens.get(at), "ttl_s": self._marks[at]} for at in self._places
        ]
        if pins and not params.keys() & {"pin_tokens", "pins"}:
            pins[0] |= {name: params.pop(name) for name in ("name", "ttl_s") if name in params}
        pins = [pin for pin in pins if pin["pin_tokens"] != 0]
        added = {"pins": pins} if pins else {}
        return with_params(self.body, added | params) if added or self._params else self.body

    def _strip(self, item: Any, place: _Place) -> Any:  # noqa: ANN401  # JSON
        """Return a copy of an object without marks, and record them."""
        if not isinstance(item, Mapping):
            return item
        for field, default in _DEFAULT_TTLS.items():
            if (mark := item.get(field)) is not None:
                ttl_s = _ttl_s(mark, field, default)
                self._marks[place] = max(ttl_s, self._marks.get(place, 0.0))
        rest = {name: value for name, value in item.items() if name not in _DEFAULT_TTLS}
        if "function" in rest:
            rest["function"] = self._strip(rest["function"], place)
        return rest

    def _strip_message(self, message: Any, at: int) -> Any:  # noqa: ANN401  # JSON
        message = self._strip(message, (at + 1, 0))
        for field in ("content", "tool_calls") if isinstance(message, dict) else ():
            if isinstance(parts := message.get(field), list):
                inner = len(parts) if field == "content" else 0
                message[field] = [
                    self._strip(part, (at, after) if after < inner else (at + 1, 0))
                    for after, part in enumerate(parts, 1)
                ]
        return message

    def _parts(self, message: int) -> list[Any]:
        content = self._messages[message].get("content") or []
        return content if isinstance(content, list) else [{"type": "text", "text": content}]

    def _probe(self, place: _Place) -> Json:
        """Return the fields that change when a sentinel follows a mark."""
        at, part = place
        if at == _TOOLS:
            return {"tools": [*self.body["tools"][:part], _SENTINEL_TOOL]}
        parts = self._parts(at)
        changed = self._messages[at] | {"content": [*parts[:part], _SENTINEL, *parts[part:]]}
        return {"messages": [*self._messages[:at], changed, *self._messages[at + 1 :]]}

    def _key(self, place: _Place, server: str) -> bytes:
        """Identify what precedes a mark. With the salt, timing reveals nothing of other teams."""
        at, part = place
        if at == _TOOLS:  # a template may put them after the system message
            before = [one for one in self._messages[:1] if one.get("role") != "user"]
        else:
            before = [*self._messages[:at], self._messages[at].get("role"), self._parts(at)[:part]]
        scope = server, self.body.get("cache_salt"), time.time() // _POSITION_TTL_S
        text = json.dumps([scope, self._template, place, before], default=str)
        return hashlib.sha256(text.encode()).digest()


def _ttl_s(mark: object, field: str, default: str) -> float:
    if isinstance(mark, Mapping) and mark.get("type", "ephemeral") == "ephemeral":
        ttl = default if mark.get("ttl") is None else str(mark["ttl"])
        if ttl_s := parse_duration(ttl, f"{field}.ttl"):
            return ttl_s
    example = '{"type": "ephemeral", "ttl": "1h"}'
    raise InvalidArgumentError(f"{field} is {shown(mark)}", field=field, hint=f"use {example}")
