"""A user's vLLM server, which names its models, tokenizes requests and computes their KV."""

from __future__ import annotations

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import dataclass, field
from typing import Final, TypeVar

import msgspec

from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.tools.engine.process import OPENER
from kvorum.tools.errors import CommandError, UsageError
from kvorum.tools.prompts.request import FILE_BYTES_MAX, Json, SavedRequest

T = TypeVar("T")

API_KEY_VARIABLE: Final = "VLLM_API_KEY"
_REASON_CHARS_MAX: Final = 300
_GENERATION: Final = {"max_tokens": 1, "return_token_ids": True}


class ServedModel(msgspec.Struct):
    """An entry of /v1/models. A LoRA adapter has a `parent`."""

    id: str
    parent: str | None = None


class _Models(msgspec.Struct):
    data: list[ServedModel]


class _Tokenized(msgspec.Struct):
    tokens: list[int]


class _Computed(msgspec.Struct):
    """The response to a chat request, or a choice of that to a completion request."""

    prompt_token_ids: list[int]


class _Completion(msgspec.Struct):
    choices: tuple[_Computed]


def parse_url(text: str, flag: str) -> str:
    """Return a server's root, also for the base URL of OpenAI's SDK or that of an endpoint.

    Raises:
        UsageError: it is invalid. The error does not have the text, which may have a password.
    """
    invalid = UsageError(
        "invalid URL", field=flag, limit="such as http://localhost:8000, without a user or a query"
    )
    try:
        url = urllib.parse.urlsplit(text if "://" in text else f"http://{text}")
        is_valid = url.scheme in ("http", "https") and url.hostname and url.port != 0
    except ValueError:
        raise invalid from None
    if not is_valid or "@" in url.netloc or url.query or not text.isascii() or " " in text:
        raise invalid
    path = url.path.rstrip("/").removesuffix("/completions").removesuffix("/chat")
    return f"{url.scheme}://{url.netloc}{path.removesuffix('/v1')}"


@dataclass(frozen=True, slots=True)
class EngineServer:
    """A server whose methods raise `CommandError`, or `KvorumError` if a retry may succeed."""

    url: str
    api_key: str | None = field(repr=False)
    timeout_s: float

    def models(self) -> list[ServedModel]:
        """Return what it serves, starting with the base model's names."""
        return self._call("/v1/models", None, _Models).data

    def tokenize(self, request: SavedRequest) -> list[int]:
        """Return a request's tokens without running it."""
        body = request.body()
        # A chat request passes these fields to the template, and /tokenize lacks them.
        options: Json = {x: body[x] for x in ("documents", "reasoning_effort") if x in body}
        given = request.chat_template_kwargs or {}
        if request.reasoning_effort and "enable_thinking" not in given:
            options["enable_thinking"] = request.reasoning_effort != "none"
        if options:
            body["chat_template_kwargs"] = given | options
        return self._call("/tokenize", body, _Tokenized).tokens

    def compute(self, request: SavedRequest, tokens: list[int] | None = None) -> list[int]:
        """Run a request, or `tokens` with its model and salt, and return the prompt's tokens.

        Unlike those of `tokenize`, they are exact for a model that vLLM renders without a template.
        """
        body = request.body()
        if tokens is not None:
            names = body.keys() & {"model", "cache_salt", "kv_transfer_params"}
            body = {name: body[name] for name in names} | {"prompt": tokens}
        body |= _GENERATION
        if "messages" in body:
            return self._call("/v1/chat/completions", body, _Computed).prompt_token_ids
        return self._call("/v1/completions", body, _Completion).choices[0].prompt_token_ids

    def _call(self, path: str, body: Json | None, kind: type[T]) -> T:
        url, data = self.url + path, None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})  # noqa: S310  # see `parse_url`
        if self.api_key:
            request.add_unredirected_header("Authorization", f"Bearer {self.api_key}")
        try:
            try:
                with OPENER.open(request, timeout=self.timeout_s) as response:
                    return msgspec.json.decode(response.read(FILE_BYTES_MAX), type=kind)
            except urllib.error.HTTPError as error:
                with error:
                    raise self._refusal(url, error, (body or {}).get("cache_salt")) from None
        except msgspec.DecodeError as error:
            raise CommandError(
                f"{url} did not respond as vLLM does: {error}", field="--url"
            ) from None
        except TimeoutError:
            raise DeadlineError(
                f"no response from {url}", field="--wait", limit=f"{self.timeout_s:g} s"
            ) from None
        except (OSError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", error)
            raise UnavailableError(f"cannot reach {url}: {reason}", field="--url") from None

    def _refusal(self, url: str, error: urllib.error.HTTPError, salt: str | None) -> Exception:
        reason = error.read(FILE_BYTES_MAX).decode(errors="replace")
        for secret in filter(None, (self.api_key, salt)):  # a server may quote the request
            reason = reason.replace(secret, "***")
        message = f"{url} responded with {error.code}: {reason[:_REASON_CHARS_MAX]}"
        if error.code in (401, 403):
            hint = f"put the server's API key in {API_KEY_VARIABLE}, or pass --api-key-file"
            return CommandError(message, field="--api-key-file", hint=hint)
        if error.code == 429 or error.code > 501:
            return UnavailableError(message, field="--url")
        return UsageError(message, field="--url" if error.code in (404, 405) else "")
