"""Turns a logged request of any common API into a sequence of text sections.

All text of the prompt is counted. A record that may have more, in a field that is not understood or
on the provider's server, is refused.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from typing import Any, Final, NamedTuple, TypeAlias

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
_MODELS: Final = ("model", "provided_model_name", "providedModelName", "model_name", "modelId")
_TOOLS: Final = ("tools", "functions", "toolConfig")
_SYSTEM: Final = (
    *("system", "instructions", "instruction", "system_instruction", "systemInstruction"),
    "documents",
)
_STORED: Final = ("previous_response_id", "cachedContent", "cached_content")
_NOT_PROMPT: Final = re.compile(
    "output|respons|result|completion|choices|answer|error|exception|trace|meta|header|usage"
    "|info|hidden|proxy|status|tool_(calls|definitions)|generation",
    re.IGNORECASE,
)
_OTHER_SPANS: Final = re.compile(
    "SPAN|EVENT|AGENT|TOOL|CHAIN|RETRIEVER|EVALUATOR|GUARDRAIL|chain|tool|retriever|parser"
)
_ROLES: Final = {"human": "user", "gpt": "assistant", "ai": "assistant", "model": "assistant"}
_CONTENTS: Final = ("content", "parts", "value", "text")
_CALL_FIELDS: Final = ("name", "tool_call_id", "tool_calls", "function_call", "refusal")
_CACHE_MARKS: Final = ("cache_control", "cachePoint")
_MEDIA: Final = re.compile(
    r"(input_|output_|computer_)?(image|audio|video|file|document|screenshot)(_url|_file|_embeds)?"
    "|inline_?[dD]ata|file_?[dD]ata"
)
_DATA_URL: Final = re.compile(r"data:[\w/+.-]*;base64,")
_SENTENCE_CHARS: Final = 40
_PARAGRAPH_CHARS: Final = 400


class Section(NamedTuple):
    """A tool definition or a message; `place` names it in the request, such as "messages[0]"."""

    role: str
    place: str
    text: str


class Request(NamedTuple):
    """A request's sections in prompt order. Only requests of equal `scope` share prefixes."""

    line: int
    model: str
    scope: int
    sections: list[Section]


def records_of(value: object) -> list[object]:
    """Return the records of a list, a batch or a page of an API, or else the value itself."""
    if isinstance(value, dict) and not _prompt_name(value):
        value = value.get("requests") or value.get("data") or value
    return value if isinstance(value, list) else [value]


def parse_requests(line: int, record: object) -> list[Request]:
    """Return the requests of one record; raises `InvalidArgumentError`."""
    if not isinstance(record, dict):
        raise _unexpected("the request", record, "an object")
    if _OTHER_SPANS.fullmatch(kind := str(record.get("run_type") or record.get("type"))):
        raise InvalidArgumentError(f"a trace's {kind} is not a call of a model")
    body = _unwrap(record)
    if not (name := _prompt_name(body)):
        raise InvalidArgumentError('no "messages", "prompt" or "input"')
    if stored := next(filter(body.get, _STORED), None):
        raise InvalidArgumentError(f"{stored} refers to text that is not in the log")
    model = str(next(filter(None, map(body.get, _MODELS)), ""))
    value = body.pop(name)
    head, prompts = _pop_head(body), _prompts(value, name)
    head_chars = sum(len(one.text) + _SENTENCE_CHARS for one in head)
    if head_chars * len(prompts) > BATCH_CHARS_MAX:
        raise InvalidArgumentError(f"the prompts have over {BATCH_CHARS_MAX} characters")
    chars = head_chars + sum(len(one.text) for prompt in prompts for one in prompt)
    for field, other in body.items():
        is_other = not _NOT_PROMPT.search(field) and other != value
        if is_other and _prose_chars(other) > max(chars / 10, _PARAGRAPH_CHARS):
            raise InvalidArgumentError(f"cannot tell whether {shown(field)} is part of the prompt")
    for prompt in prompts:
        if sum(one.text.count("\ufffcmedia ") for one in head + prompt) > MEDIA_MAX:
            raise InvalidArgumentError(f"more than {MEDIA_MAX} images or files")
    scope = hash((model, str(body.get("cache_salt") or "")))
    return [Request(line, model, scope, head + prompt) for prompt in prompts]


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
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        with contextlib.suppress(json.JSONDecodeError):
            return json.loads(value, strict=False)
    return value


def _pop_head(body: _Object) -> list[Section]:
    """Remove and return what precedes the messages."""
    head = []
    for name in _TOOLS:
        tools = _decoded(body.pop(name, None) or [])
        head += [
            Section(TOOL, f"{name}[{at}]", _json(_without_marks(tool)))
            for at, tool in enumerate(tools if isinstance(tools, list) else [tools])
        ]
    is_stored_prompt = isinstance(body.get("prompt"), dict)
    for name in ("prompt", *_SYSTEM) if is_stored_prompt else _SYSTEM:
        if value := body.pop(name, None):
            head.append(Section("system", name, _content(value, name)))
    return head


def _prompts(value: object, name: str) -> list[list[Section]]:
    if value == []:
        raise InvalidArgumentError(f"{name} is empty")
    if name in ("messages", "conversations") or (name != "prompt" and _is_list_of(value, dict)):
        if not isinstance(value, list):
            raise _unexpected(name, value, "a list")
        return [[_message(one, f"{name}[{at}]") for at, one in enumerate(value)]]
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
        raise _unexpected(place, message, "an object")
    role = message.get("role") or message.get("from") or ("user" if "parts" in message else None)
    if role is None and "type" in message:  # such as a call or its result in the Responses API
        kind = str(message["type"])
        return Section(_ROLES.get(kind, kind), place, _content(message, place))
    if not isinstance(role, str):
        raise _unexpected(f"{place}.role", role, "a string")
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
        raise _unexpected(place, content, "a string or a list of parts")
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
    digest = hashlib.sha256(json.dumps(_without_marks(media), sort_keys=True).encode())
    return f"\ufffcmedia {digest.hexdigest()[:16]}\n"


def _prose_chars(value: object) -> int:
    """Return the length of the strings at any depth that are not ids, URLs or base64."""
    if isinstance(value, str):
        return len(value) if " " in value or not value.isascii() else 0
    if isinstance(value, dict | list):
        return sum(map(_prose_chars, value.values() if isinstance(value, dict) else value))
    return 0


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _is_list_of(value: object, kind: Any) -> bool:  # noqa: ANN401  # a type or a union
    return isinstance(value, list) and all(isinstance(one, kind) for one in value)


def _unexpected(place: str, value: object, expected: str) -> InvalidArgumentError:
    found = "missing" if value is None else shown(value)
    return InvalidArgumentError(f"{place} is {found}, expected {expected}")
