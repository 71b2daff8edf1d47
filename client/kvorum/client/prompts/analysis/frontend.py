"""Rewrites the parts of a request as vLLM's frontends do before they apply the chat template.

vLLM 0.32 turns requests to Anthropic's Messages API and to OpenAI's Responses API into chat
messages, and normalizes those. Requests that differ only in what that removes share their KV.
A shape that vLLM does not accept, such as Gemini's, is returned unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final, TypeAlias, TypeGuard

from kvorum.client.prompts.analysis.block_hashes import token_count
from kvorum.client.prompts.analysis.shortened import find_marker

_Object: TypeAlias = dict[str, Any]

CAVEATS: Final = {
    "late_system": (
        "have a system or developer message after the first turn. If the model's chat template "
        "does not accept it there, vLLM moves it to the front, and the real reuse is lower."
    ),
    "old_reasoning": (
        "have reasoning from before the last user message. Many chat templates drop it, which "
        "shortens the prompt and ends its hit there."
    ),
    "options": (
        "differ from their model's first in the reasoning effort or the chat template's options. "
        "If the template puts those first, the real reuse is lower."
    ),
}
"""What a request has whose effect depends on the chat template, which a log does not show."""

_BILLING_HEADER: Final = "x-anthropic-billing-header"
"""Starts a line of Claude Code's system text that differs in every request."""
_CHAT_ROLES: Final = ("system", "developer", "user", "assistant", "tool")
_KEPT_FIELDS: Final = (
    *("role", "name", "tool_call_id"),
    # vLLM ignores these, but they are the prompt of older OpenAI clients, Ollama and LangChain.
    *("function_call", "images", "additional_kwargs"),
)
_TEXT_PARTS: Final = ("text", "input_text", "output_text")
_TOOL_CHANGES: Final = ("tool_addition", "tool_removal")
_CALLS: Final = ("function_call", "custom_tool_call")
_CALL_OUTPUTS: Final = ("function_call_output", "custom_tool_call_output")
_FUNCTION_FIELDS: Final = ("name", "description", "parameters", "strict", "defer_loading")
_CUSTOM_PARAMETERS: Final = {"type": "object", "properties": {"input": {"type": "string"}}}


def system_text(system: object) -> object:
    """Return the text of a request's `system` or `instructions`."""
    if isinstance(system, list) and all(_type(block) == "text" for block in system):
        texts = (str(block.get("text") or "") for block in system)
        system = "".join(text for text in texts if not text.startswith(_BILLING_HEADER))
    return _without_header(system)


def _without_header(part: object) -> object:
    text = part.get("text") if isinstance(part, dict) and _type(part) == "text" else part
    if isinstance(text, str) and text.startswith(_BILLING_HEADER):
        return text.partition("\n")[2]
    return part


def tools_in_effect(tools: list[Any], messages: object, *, is_responses: bool) -> list[Any]:
    """Return the definitions that the model sees, after the changes in the system messages."""
    if is_responses:
        tools = [function for tool in tools for function in _functions(tool)]
    changes = [
        block
        for message in _objects(messages)
        if message.get("role") == "system"
        for block in _objects(message.get("content"))
        if _type(block) in _TOOL_CHANGES and isinstance(block.get("tool"), dict)
    ]
    if changes:
        by_name = {str(tool.get("name")): tool for tool in _objects(tools)}
        is_removed = {}
        for block in changes:
            definition = block["tool"].get("definition")
            name = str(_field(definition or block["tool"], "name"))
            is_removed[name] = block["type"] == "tool_removal"
            if isinstance(definition, dict):
                by_name[name] = definition
            elif name in by_name:
                by_name[name] = by_name[name] | {"defer_loading": None}
        tools = [tool for name, tool in by_name.items() if not is_removed.get(name)]
    return list(map(_definition, tools))


def _functions(tool: object) -> list[Any]:
    """Return the functions in a tool of the Responses API. A hosted tool has none."""
    if not isinstance(tool, dict) or _type(tool) in (None, "function") or "input_schema" in tool:
        return [tool]
    if tool["type"] == "namespace":
        return [
            one | {"name": f"{tool.get('name')}__{one.get('name')}"}
            for one in _objects(tool.get("tools"))
            if _type(one) == "function"
        ]
    if tool["type"] == "custom":  # its grammar is not shown
        return [tool | {"type": "function", "parameters": _CUSTOM_PARAMETERS}]
    return []


def _definition(tool: object) -> object:
    """Return a function's known fields in a fixed order. The order within its schema stays."""
    if not isinstance(tool, dict):
        return tool
    if isinstance(schema := tool.get("input_schema"), dict):
        function = tool | {
            "parameters": schema if "type" in schema else schema | {"type": "object"}
        }
    elif isinstance(tool.get("function"), dict):
        function = {"defer_loading": tool.get("defer_loading")} | tool["function"]
    elif _type(tool) == "function":
        function = tool
    else:
        return tool
    known = {name: function[name] for name in _FUNCTION_FIELDS if function.get(name) is not None}
    return {"type": "function", "function": known}


def chat_messages(
    items: list[Any], *, is_anthropic: bool, is_responses: bool
) -> list[tuple[int, Any]]:
    """Return the chat messages, each with the index of the item that it starts in."""
    messages: list[tuple[int, Any]] = []
    for at, logged in enumerate(items):
        item = _from_responses(logged) if is_responses else logged
        if not _is_chat_message(item):
            messages.append((at, item))
            continue
        for message in _normalized(item, is_anthropic=is_anthropic):
            if not (is_responses and messages and _merge(messages[-1][1], message)):
                messages.append((at, message))
    return messages


def _is_chat_message(item: object) -> TypeGuard[_Object]:
    return (
        isinstance(item, dict)
        and item.get("role") in _CHAT_ROLES
        and ("content" in item or "tool_calls" in item)
        and "parts" not in item
    )


def _from_responses(item: object) -> object:
    """Return an item of the Responses API as a message, without its `id` and `status`."""
    if not isinstance(item, dict):
        return item
    if (kind := _type(item)) in _CALLS:
        name = "__".join(str(item[key]) for key in ("namespace", "name") if item.get(key))
        arguments = {"input": item["input"]} if "input" in item else item.get("arguments")
        call = {"id": item.get("call_id"), "function": {"name": name, "arguments": arguments}}
        return {"role": "assistant", "tool_calls": [call]}
    if kind in _CALL_OUTPUTS:
        return {"role": "tool", "tool_call_id": item.get("call_id"), "content": item.get("output")}
    if kind == "reasoning":
        parts = _objects(item.get("content")) or _objects(item.get("summary")) or [{}]
        return {"role": "assistant", "content": None, "reasoning": parts[0].get("text")}
    if item.get("role") == "assistant" and isinstance(item.get("content"), list):
        return item | {"content": item["content"][:1]}
    return item


def _merge(previous: object, message: _Object) -> bool:
    """Add to the assistant's message the next item of the same turn; return whether it is one."""
    if not _is_chat_message(previous) or not previous["role"] == message["role"] == "assistant":
        return False
    if any(previous[name] and message[name] for name in ("content", "reasoning")):
        return False
    previous["tool_calls"] += message["tool_calls"]
    for name in ("content", "reasoning"):
        previous[name] = previous[name] or message[name]
    return True


def _normalized(item: _Object, *, is_anthropic: bool) -> Iterator[_Object]:
    """Yield the results of tools in a message, and then the rest of it."""
    role, content = item["role"], item.get("content")
    parts: list[Any] = content if isinstance(content, list) else [content]
    if role == "system" and is_anthropic:
        blocks = [{"type": "text", "text": content}] if isinstance(content, str) else parts
        parts = [system_text([one for one in blocks if _type(one) not in _TOOL_CHANGES])]
    elif role == "system":
        parts = list(map(_without_header, parts))
    reasoning = item.get("reasoning") or item.get("reasoning_content") or ""
    thoughts = [reasoning if isinstance(reasoning, str) else json.dumps(reasoning)]
    calls = item.get("tool_calls") or []
    calls, kept = list(map(_call, calls if isinstance(calls, list) else [calls])), []
    for part in parts:
        kind = _type(part)
        if kind == "tool_result":
            yield from _tool_result(part)
        elif kind == "tool_use":
            function = {"name": part.get("name"), "arguments": part.get("input")}
            calls.append(_call({"id": part.get("id"), "function": function}))
        elif kind == "thinking" and isinstance(part.get("thinking"), str):
            thoughts.append(part["thinking"])
        elif kind not in ("redacted_thinking", *_TOOL_CHANGES) and (value := _part(part)):
            kept.append(value)
    message: _Object = {name: item[name] for name in _KEPT_FIELDS if name in item}
    message["reasoning"] = "".join(thoughts) if role == "assistant" else ""
    # A single part that is invalid is reported at the place where the log has it.
    message["content"] = kept if isinstance(content, list) or not kept else kept[0]
    message["tool_calls"] = calls
    is_emptied = role in ("user", "system") and (is_anthropic or isinstance(content, list))
    if kept or calls or not is_emptied:
        yield message


def _part(part: object) -> object:
    """Return only the text of a text part, and only the source of an image."""
    if not isinstance(part, dict):
        return part
    if (kind := _type(part)) in _TEXT_PARTS and isinstance(part.get("text"), str):
        return part["text"]
    url = part.get("image_url")
    if kind == "image" and isinstance(source := part.get("source"), dict):
        media_type = source.get("media_type", "image/jpeg")
        url = f"data:{media_type};base64,{source['data']}" if "data" in source else source
    url = url.get("url") if isinstance(url, dict) else url
    return {"type": "image_url", "image_url": url} if isinstance(url, str) else part


def _tool_result(block: _Object) -> Iterator[_Object]:
    """Yield a tool's text and then its images. vLLM drops `is_error` and all other content."""
    content, images = block.get("content"), []
    if isinstance(content, list):
        images = [_part(one) for one in content if _type(one) == "image"]
        content = [_part(one) for one in content if _type(one) in (None, "text", "tool_reference")]
    yield {"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": content}
    if images:
        yield {"role": "user", "content": images}


def _call(call: object) -> object:
    """Return a call with its arguments decoded. They are empty unless they are a JSON object."""
    if not isinstance(call, dict) or not isinstance(function := call.get("function"), dict):
        return call
    arguments = function.get("arguments")
    if isinstance(arguments, str) and find_marker(arguments):
        return call  # the logger has made them invalid, not the model
    try:
        arguments = json.loads(arguments) if isinstance(arguments, str) else arguments
    except json.JSONDecodeError:
        arguments = None
    arguments = arguments if isinstance(arguments, dict) else {}
    return {"id": call.get("id"), "name": function.get("name"), "arguments": arguments}


def kept_tokens(body: _Object) -> slice:
    """Return the tokens that `truncate_prompt_tokens` leaves: by default, the last ones."""
    if not (count := token_count(body.get("truncate_prompt_tokens"))):
        return slice(None)
    return slice(count) if body.get("truncation_side") == "right" else slice(-count, None)


def template_options(body: _Object) -> int:
    """Return a hash of the settings that vLLM passes to the chat template."""
    effort = (
        _field(body.get("thinking"), "type") == "disabled"
        or body.get("reasoning_effort")
        or _field(body.get("reasoning"), "effort")
        or _field(body.get("output_config"), "effort")
    )
    options = [effort or None, body.get("chat_template"), body.get("chat_template_kwargs") or None]
    return hash(json.dumps(options, sort_keys=True))


def caveats(messages: list[tuple[int, Any]], *, is_anthropic: bool) -> frozenset[str]:
    """Return the keys of `CAVEATS` that apply to the result of `chat_messages`."""
    found, has_turn, has_reasoning = set(), False, False
    # In a chat request, vLLM leaves a system message in place and moves only a developer's.
    movable = ("system", "developer") if is_anthropic else ("developer",)
    for _, message in messages:
        role = _field(message, "role")
        if has_turn and role in movable:
            found.add("late_system")
        if has_reasoning and role == "user":
            found.add("old_reasoning")
        has_turn |= role not in ("system", "developer")
        has_reasoning |= bool(_field(message, "reasoning"))
    return frozenset(found)


def _field(value: object, name: str) -> object:
    return value.get(name) if isinstance(value, dict) else None


def _type(value: object) -> object:
    return value.get("type") if isinstance(value, dict) else None


def _objects(value: object) -> list[_Object]:
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []
