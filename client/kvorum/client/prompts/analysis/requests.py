"""Turns a logged request of any common API into a sequence of text sections.

All text that the engine's `frontend` keeps is counted. A record that may have more, in a field that
is not understood or on the provider's server, is refused.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.client.prompts.analysis import agent_traces, frontend, shortened
from kvorum.client.prompts.analysis.block_hashes import (
    HashedRequest,
    parse_hashed,
    token_count,
    unexpected,
)
from kvorum.client.prompts.analysis.shortened import Cut
from kvorum.client.prompts.analysis.times import time_of
from kvorum.core.errors import InvalidArgumentError, shown

MEDIA_MAX: Final = 10_000
"""Images and files in one request."""
BATCH_CHARS_MAX: Final = 256 << 20
"""Text of a record with several prompts, each with its copy of the system text and the tools."""
TOOL: Final = "tool definition"
PROMPT: Final = "prompt"
"""Roles of the sections that are not messages."""

PLACEHOLDER: Final = re.compile(r"\ufffc(media|token) (\w+)\n")
"""Stands in a section's text for an image, a file or a token id."""

_Object: TypeAlias = dict[str, Any]

_PROMPTS: Final = ("messages", "conversations", "contents", "input", "prompt")
_WRAPPERS: Final = (
    *("input", "inputs", "body", "request", "params", "modelInput"),
    *("model_parameters", "modelParameters", "optional_params", "extra_body", "config"),
)
_SPEND_LOG_REQUEST: Final = "proxy_server_request"
_MODELS: Final = ("model", "provided_model_name", "providedModelName", "model_name", "modelId")
_TOOLS: Final = ("tools", "functions", "toolConfig")
_SYSTEM: Final = (
    *("system", "instructions", "instruction", "system_instruction", "systemInstruction"),
    "documents",
)
_STORED: Final = ("previous_response_id", "cachedContent", "cached_content")
_NOT_PROMPT: Final = re.compile(
    "output|respons|result|completion|choices|answer|error|exception|trace|meta|header|usage"
    "|info|hidden|proxy|status|tool_(calls|definitions)|generation|prediction"
    "|chat_template",
    re.IGNORECASE,
)
_OTHER_SPANS: Final = re.compile(
    "SPAN|EVENT|AGENT|TOOL|CHAIN|RETRIEVER|EVALUATOR|GUARDRAIL|chain|tool|retriever|parser"
)
_ROLES: Final = {"human": "user", "gpt": "assistant", "ai": "assistant", "model": "assistant"}
_CONTENTS: Final = ("reasoning", "content", "parts", "value", "text")
_CALL_FIELDS: Final = ("name", "tool_call_id", "tool_calls", "function_call", "refusal")
_CACHE_MARKS: Final = ("cache_control", "cachePoint")
_MEDIA: Final = re.compile(
    r"(input_|output_|computer_)?(image|audio|video|file|document|screenshot)(_url|_file|_embeds)?"
    "|inline_?[dD]ata|file_?[dD]ata"
)
_DATA_URL: Final = re.compile(r"data:[\w/+.-]*;base64,")
_SENTENCE_CHARS: Final = 40
_PARAGRAPH_CHARS: Final = 400
_TEMPLATE_TOKENS_MAX: Final = 512
"""What a chat template may add to a single message."""


class Section(NamedTuple):
    """A tool definition or a message; `place` names it in the request, such as "messages[0]"."""

    role: str
    place: str
    text: str


class Request(NamedTuple):
    """A request's sections in prompt order. Only requests of equal `scope` share prefixes.

    The sections of a shortened prompt end at its `cut`. For `time`, see `time_of`, and for the last
    three fields, `frontend`.
    """

    line: int
    model: str
    scope: int
    sections: list[Section]
    time: float
    cut: Cut | None
    kept_tokens: slice
    template_options: int
    caveats: frozenset[str]


def records_of(value: object) -> list[object]:
    """Return the records of a list, a batch or a page of an API, or else the value itself."""
    if isinstance(value, dict) and not _prompt_name(value) and not agent_traces.is_session(value):
        value = value.get("requests") or value.get("data") or value
    return value if isinstance(value, list) else [value]


def parse_requests(line: int, record: object) -> list[Request] | list[HashedRequest]:
    """Return the requests of one record; raises `InvalidArgumentError`."""
    if not isinstance(record, dict):
        raise unexpected("the request", record, "an object")
    if _OTHER_SPANS.fullmatch(kind := str(record.get("run_type") or record.get("type"))):
        raise InvalidArgumentError(f"a trace's {kind} is not a call of a model")
    if event := agent_traces.dynamo_event(record):
        return agent_traces.parse_dynamo(line, event)
    if "hash_ids" in record and not _prompt_name(record):
        ids = _decoded(record["hash_ids"])
        return [parse_hashed(line, _model(record), record | {"hash_ids": ids})]
    if str(record.get("cache_hit")).lower() == "true" and "call_type" in record:
        raise InvalidArgumentError("answered from LiteLLM's response cache, not by a model")
    body = _unwrap(record)
    if _SPEND_LOG_REQUEST in record or "call_type" in record:
        body = _unwrap_spend_log(body)
    return _parse_text(line, body)


def _parse_text(line: int, body: _Object) -> list[Request]:
    if not (name := _prompt_name(body)):
        raise InvalidArgumentError('no "messages", "prompt", "input" or "hash_ids"')
    if stored := next(filter(body.get, _STORED), None):
        raise InvalidArgumentError(f"{stored} refers to text that is not in the log")
    model = _model(body)
    value = body.pop(name)
    is_anthropic, is_responses = "system" in body and name == "messages", name == "input"
    head = _pop_head(body, value, is_responses=is_responses)
    if messages := _messages(value, name):
        chat = frontend.chat_messages(
            messages, is_anthropic=is_anthropic, is_responses=is_responses
        )
        prompts = [[_message(one, f"{name}[{at}]") for at, one in chat]]
    else:
        chat, prompts = [], _texts(value, name)
    head_chars = sum(len(one.text) + _SENTENCE_CHARS for one in head)
    if head_chars * len(prompts) > BATCH_CHARS_MAX:
        raise InvalidArgumentError(f"the prompts have over {BATCH_CHARS_MAX} characters")
    chars = head_chars + sum(len(one.text) for prompt in prompts for one in prompt)
    _check_other_fields(body, value, chars)
    for prompt in prompts:
        if sum(one.text.count("\ufffcmedia ") for one in head + prompt) > MEDIA_MAX:
            raise InvalidArgumentError(f"more than {MEDIA_MAX} images or files")
    scope = hash((model, str(body.get("cache_salt") or "")))
    time = time_of(body)
    # The count of a batch is that of all its prompts.
    prompt_tokens = (token_count(body.get("prompt_tokens")) or 0) if len(prompts) == 1 else 0
    if _SPEND_LOG_REQUEST in body and _is_last_turn(head + prompts[0], prompt_tokens):
        parts: list[tuple[list[Section], Cut | None]] = [([], Cut("last_turn", 0, prompt_tokens))]
    else:
        parts = [_split_at_marker(head + prompt, prompt_tokens) for prompt in prompts]
    kept, options = frontend.kept_tokens(body), frontend.template_options(body)
    caveats = frontend.caveats(chat, is_anthropic=is_anthropic)
    return [
        Request(line, model, scope, sections, time, cut, kept, options, caveats)
        for sections, cut in parts
    ]


def _check_other_fields(body: _Object, prompt: object, prompt_chars: int) -> None:
    """Refuse a record with much text in a field that may be part of the prompt."""
    for field, other in body.items():
        is_reply_format = field == "text" and isinstance(other, dict) and "format" in other
        is_other = not _NOT_PROMPT.search(field) and not is_reply_format and other != prompt
        if is_other and _prose_chars(other) > max(prompt_chars / 10, _PARAGRAPH_CHARS):
            raise InvalidArgumentError(f"cannot tell whether {shown(field)} is part of the prompt")


def _model(body: _Object) -> str:
    return str(next(filter(None, map(body.get, _MODELS)), ""))


def _unwrap_spend_log(row: _Object) -> _Object:
    """Merge the client's request into a row of LiteLLM's spend logs, unless that has a prompt."""
    row = {name: value for name, value in row.items() if value not in ({}, [], "{}", "[]", "")}
    if _prompt_name(row):
        return row
    request = _decoded(row.get(_SPEND_LOG_REQUEST))
    inner = _unwrap(request) if isinstance(request, dict) else {}
    if not _prompt_name(inner):
        raise InvalidArgumentError(
            f"{_SPEND_LOG_REQUEST} has no prompt; LiteLLM needs store_prompts_in_spend_logs"
        )
    return inner | row


def _is_last_turn(sections: list[Section], prompt_tokens: int) -> bool:
    """Return whether a single message is too short for the prompt. A token has a byte at least."""
    if len({one.place for one in sections}) != 1:
        return False
    if PLACEHOLDER.search(text := "".join(one.text for one in sections)):
        return False
    tokens_max = len(text.encode(errors="replace")) + _TEMPLATE_TOKENS_MAX
    return prompt_tokens > tokens_max and not shortened.find_marker(text)


def _split_at_marker(
    sections: list[Section], prompt_tokens: int
) -> tuple[list[Section], Cut | None]:
    """Return the sections up to the first place where the logger removed text, and the rest."""
    for at, section in enumerate(sections):
        if marker := shortened.find_marker(section.text):
            known = sections[:at]
            if text := section.text[: marker.start()]:
                known.append(section._replace(text=text))
            rest = [section.text[marker.start() :], *(one.text for one in sections[at + 1 :])]
            tokens = sum(map(shortened.original_tokens, rest))
            return known, Cut(str(marker.lastgroup), tokens, prompt_tokens)
    return sections, None


def _prompt_name(body: _Object) -> str | None:
    return next((name for name in _PROMPTS if body.get(name) is not None), None)


def _unwrap(record: _Object) -> _Object:
    """Merge the objects that a logger has nested, as such or as JSON text, into the record."""
    body = {name: value for name, value in record.items() if value is not None}
    for name in filter(body.__contains__, ("messages", *_WRAPPERS)):
        inner = _decoded(body[name])
        if isinstance(inner, dict) and (name not in _PROMPTS or _prompt_name(inner)):
            del body[name]
            inner = _unwrap(inner)
            body = inner | body if _prompt_name(body) and name != "input" else body | inner
        elif inner and _is_list_of(inner, dict):
            body[name] = inner
    return body


def _decoded(value: object) -> object:
    """Decode JSON text. An export of a database's JSON column may have encoded it twice."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[", '"{')):
        with contextlib.suppress(json.JSONDecodeError):
            return _decoded(json.loads(value, strict=False))
    return value


def _pop_head(body: _Object, messages: object, *, is_responses: bool) -> list[Section]:
    """Remove and return what precedes the messages."""
    head = []
    for name in _TOOLS:
        tools = _decoded(body.pop(name, None) or [])
        tools = tools if isinstance(tools, list) else [tools]
        if name == "tools":
            tools = frontend.tools_in_effect(tools, messages, is_responses=is_responses)
        head += [
            Section(TOOL, f"{name}[{at}]", _json(_without_marks(tool)))
            for at, tool in enumerate(tools)
        ]
    is_stored_prompt = isinstance(body.get("prompt"), dict)
    for name in ("prompt", *_SYSTEM) if is_stored_prompt else _SYSTEM:
        if value := frontend.system_text(body.pop(name, None)):
            head.append(Section("system", name, _content(value, name)))
    return head


def _messages(value: object, name: str) -> list[object]:
    """Return the messages in a request's field `name`, or none if that has plain text."""
    if value == []:
        raise InvalidArgumentError(f"{name} is empty")
    if isinstance(value, str) and shortened.find_marker(value):
        return []  # in place of a list of messages, this is the start of its text form
    if name in ("messages", "conversations") or (name != "prompt" and _is_list_of(value, dict)):
        if not isinstance(value, list):
            raise unexpected(name, value, "a list")
        return value
    return []


def _texts(value: object, name: str) -> list[list[Section]]:
    if name == "input" and isinstance(value, str):
        return [[Section("user", name, _content(value, name))]]
    batch: Any = value if name != "contents" and _is_list_of(value, str | list) else [value]
    texts = (
        "".join(f"\ufffctoken {token}\n" for token in prompt)
        if _is_list_of(prompt, int)
        else _content(prompt, name)
        for prompt in batch
    )
    return [[Section(PROMPT, name, text)] for text in texts]


def _message(message: object, place: str) -> Section:
    if not isinstance(message, dict):
        raise unexpected(place, message, "an object")
    role = message.get("role") or message.get("from") or ("user" if "parts" in message else None)
    if role is None and "type" in message:  # such as a call or its result in the Responses API
        kind = str(message["type"])
        return Section(_ROLES.get(kind, kind), place, _content(message, place))
    if not isinstance(role, str):
        raise unexpected(f"{place}.role", role, "a string")
    texts = [_content(message.get(name), f"{place}.{name}") for name in _CONTENTS]
    texts += [_data(message[name]) for name in _CALL_FIELDS if message.get(name)]
    for name, value in message.items():
        if name == "images" and isinstance(value, list):
            texts += map(_placeholder, value)
        elif name not in (*_CONTENTS, *_CALL_FIELDS, "markdown", "metadata") and (
            _prose_chars(value) >= _SENTENCE_CHARS
        ):
            texts.append(value if isinstance(value, str) else _data(value))
    role = role.strip().lower()
    return Section(_ROLES.get(role, role), place, "\n".join(filter(None, texts)))


def _content(content: object, place: str) -> str:
    """Return the text of a string, a part or a list of parts."""
    if content is None or isinstance(content, str):
        return _placeholder(content) if _is_media(content) else content or ""
    if isinstance(content, list):
        texts = (_content(part, f"{place}[{at}]") for at, part in enumerate(content))
        return "\n".join(filter(None, texts))
    if not isinstance(content, dict):
        raise unexpected(place, content, "a string or a list of parts")
    part = {name: value for name, value in content.items() if name not in _CACHE_MARKS}
    if _is_media(part, is_part=True):
        return _placeholder(part)
    if isinstance(source := part.get("source"), dict) and source.get("type") == "text":
        part |= {"source": None, "text": source.get("data")}
    for name in ("text", "content", "parts", "output"):
        if isinstance(part.get(name), str) or _is_list_of(part.get(name), str | dict):
            text = _content(part.pop(name), f"{place}.{name}")
            is_plain = name != "content" and _prose_chars(part) < _SENTENCE_CHARS
            return text if is_plain else f"{_data(part)}\n{text}"
    return _data(part) if part else ""


def _data(value: object) -> str:
    """Return a value as JSON, followed by the placeholders of the media in it."""
    media: list[str] = []

    def strip(inner: object) -> object:
        if _is_media(inner):
            media.append(_placeholder(inner))
            return None
        if isinstance(inner, dict):
            return {name: strip(one) for name, one in inner.items() if name not in _CACHE_MARKS}
        return list(map(strip, inner)) if isinstance(inner, list) else inner

    return _json(strip(value)) + "".join(media)


def _without_marks(value: object) -> object:
    if not isinstance(value, dict):
        return list(map(_without_marks, value)) if isinstance(value, list) else value
    return {name: _without_marks(one) for name, one in value.items() if name not in _CACHE_MARKS}


def _is_media(value: object, *, is_part: bool = False) -> bool:
    if not isinstance(value, dict):
        return isinstance(value, str) and _DATA_URL.match(value) is not None
    kinds = [name for name, one in value.items() if is_part or isinstance(one, dict)]
    if not any(map(_MEDIA.fullmatch, [str(value["type"])] if "type" in value else kinds)):
        return False
    source = value.get("source")
    is_text = isinstance(source, dict) and source.get("type") in ("text", "content")
    return not is_text and _prose_chars(value) < _PARAGRAPH_CHARS


def _placeholder(media: object) -> str:
    text = json.dumps(_without_marks(media), sort_keys=True)
    if shortened.IMAGE_MARKER in text:
        return shortened.IMAGE_MARKER
    digest = hashlib.sha256(text.encode())
    return f"\ufffcmedia {digest.hexdigest()[:16]}\n"


def _prose_chars(value: object) -> int:
    """Return the length of the strings at any depth that are not ids, URLs or base64."""
    if isinstance(value, str):
        text = shortened.without_markers(value)
        return len(text) if " " in text or not text.isascii() else 0
    if isinstance(value, dict | list):
        return sum(map(_prose_chars, value.values() if isinstance(value, dict) else value))
    return 0


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _is_list_of(value: object, kind: Any) -> bool:  # noqa: ANN401  # a type or a union
    return isinstance(value, list) and all(isinstance(one, kind) for one in value)
