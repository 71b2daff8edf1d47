"""A request to vLLM as a user has saved it, and the part of it that later requests share.

Where that part ends depends on the chat template. So the server gets *probes*: two requests that
continue it differently. Their common tokens are those that every later request starts with.
"""

from __future__ import annotations

import re
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, Final, Self, TypeAlias, cast

import msgspec
from msgspec.structs import replace

from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.provenance.transfer_params import transfer_limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.documents import parse_json
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.inputs import read_file

Json: TypeAlias = dict[str, Any]

FILE_BYTES_MAX: Final = 64 << 20
_DEPTH_MAX: Final = 128
"""The schemas of tools nest deeply."""
_QUESTIONS: Final = ("Hello", "\n7 ?")
"""A tokenizer may join the line break with one that precedes it."""
_MEDIA: Final = re.compile("image|audio|video|embeds|file")
_FORMS: Final = "the JSON body of a request to /v1/chat/completions or /v1/completions"


class SavedRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Those fields of a chat or completion request that determine its KV."""

    model: str | None = None
    messages: Annotated[list[Json], msgspec.Meta(min_length=1)] | None = None
    prompt: str | None = None
    tools: list[Json] | None = None
    tool_choice: Any = None
    documents: Any = None
    reasoning_effort: str | None = None
    response_format: Any = None
    chat_template: str | None = None
    chat_template_kwargs: Json | None = None
    add_generation_prompt: bool | None = None
    continue_final_message: bool | None = None
    add_special_tokens: bool | None = None
    cache_salt: str | None = None
    kv_transfer_params: Json | None = None

    @classmethod
    def read(cls, path: Path, flag: str) -> Self:
        """Read a request's body, the arguments of OpenAI's SDK, or a list of messages.

        Raises:
            FileError: the file has none of those.
        """
        try:
            body = parse_json(read_file(path, flag, FILE_BYTES_MAX), str(path), flag, _DEPTH_MAX)
            match body:
                case list():
                    body = {"messages": body}
                case {"system": _} | {"input": _}:  # a chat request would lose the system prompt
                    raise FileError(f"{path} is a request of another API", field=flag, limit=_FORMS)
                case {"extra_body": dict(extra), **others}:
                    body = others | extra
            request = msgspec.convert(body, cls)
        except InvalidArgumentError as error:
            raise FileError(error.message, field=flag, limit=error.limit or _FORMS) from None
        except (msgspec.ValidationError, UnicodeError) as error:
            raise FileError(f"{path} is invalid: {error}", field=flag, limit=_FORMS) from None
        if (request.messages is None) == (request.prompt is None):
            raise FileError(f"{path} must have either messages or prompt", field=flag, limit=_FORMS)
        # Its other parameters could keep a probe from being saved, or file it under a user.
        return replace(request, kv_transfer_params=dict(request.tags) or None)

    @property
    def tags(self) -> tuple[tuple[str, str], ...]:
        """See `TransferLimits`."""
        return transfer_limits(cast("Request", self)).tags

    def body(self) -> Json:
        """Return it as JSON; raises `UsageError` if it has media."""
        for message in self.messages or ():
            parts = message.get("content")
            for part in parts if isinstance(parts, list) else ():
                if isinstance(part, dict) and _MEDIA.search(str(part.get("type") or list(part))):
                    raise UsageError(
                        "the request has images or other media, whose keys only the engine knows",
                        field="--request",
                        hint="remove them, to work on the text before them",
                    )
        body: Json = msgspec.to_builtins(self)
        return body

    def without_turns(self) -> SavedRequest:
        """Return it with only the tools and the system prompt, which are no customer's data.

        Raises:
            UsageError: the request does not show where a customer's data starts.
        """
        if self.messages is None or self.documents:
            part = "prompt" if self.messages is None else "documents"
            raise UsageError(
                f"the request's {part} may be a customer's data, which a pin keeps from erasure",
                field="--request",
                hint="pass --with-turns if all of it is shared, or the shared text in --text",
            )
        return replace(self, messages=[*_system(self.messages), {"role": "user", "content": ""}])

    def probes(self, *, is_text: bool) -> list[tuple[SavedRequest, SavedRequest]]:
        """Return the probes of the system prompt, and of all before a last user message.

        With `is_text`, it came from a text file, whose last line break an application may strip.
        """
        if self.messages is None:
            text = self.prompt or ""
            whole, stripped = text + _QUESTIONS[0], text.rstrip() + _QUESTIONS[1]
            return [(replace(self, prompt=whole), replace(self, prompt=stripped))]

        def probe(messages: list[Json], question: str) -> SavedRequest:
            messages = [*messages, {"role": "user", "content": question}]
            return replace(
                self, messages=messages, add_generation_prompt=None, continue_final_message=None
            )

        shared = self.messages[:-1] if self.messages[-1].get("role") == "user" else self.messages
        system = _system(shared)
        pairs = []
        for first in [shared] if system == shared else [system, shared]:
            second = [x | {"content": x["content"].rstrip()} for x in first] if is_text else first
            pairs.append((probe(first, _QUESTIONS[0]), probe(second, _QUESTIONS[1])))
        return pairs


def _system(messages: list[Json]) -> list[Json]:
    return list(takewhile(lambda one: one.get("role") in ("system", "developer"), messages))
