"""Flags shared by `pin`, `unpin` and `explain`: a prompt, and the server of its model."""

from __future__ import annotations

import functools
import os
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
import msgspec

from kvorum.cli.commands.data.options import FileAddress, token_options
from kvorum.cli.output import FunctionT
from kvorum.cli.parameters import Parsed, duration
from kvorum.client import KeyExtras
from kvorum.core.parsing.values import parse_token
from kvorum.tools.errors import UsageError
from kvorum.tools.files.local_io import read_tokens
from kvorum.tools.inputs import read_file
from kvorum.tools.prompts.prompt import Prompt
from kvorum.tools.prompts.request import FILE_BYTES_MAX, SavedRequest
from kvorum.tools.prompts.server import API_KEY_VARIABLE, EngineServer, parse_url

SOURCES: Final = "--request, --system, --text, --tokens or --token-ids-file"
_PATH: Final = click.Path(path_type=Path)

namespace_option: Final = click.option(
    "--namespace",
    envvar="KVORUM_NAMESPACE",
    help="A namespace, or the name under which its model is served.",
)


def prompt_options(function: FunctionT) -> FunctionT:
    """Add the flags of a prompt, as one argument `prompt`. It may have no tokens or request."""

    @click.option(
        "--url",
        type=Parsed("url", parse_url),
        help="A vLLM server that uses Kvorum, such as http://localhost:8000. It gives the "
        "namespace and the tokens.",
    )
    @click.option(
        "--request",
        type=_PATH,
        metavar="FILE",
        help="The JSON body of a chat or completion request, with its tools and cache_salt.",
    )
    @click.option("--system", type=_PATH, metavar="FILE", help="A file with a system prompt.")
    @click.option("--text", type=_PATH, metavar="FILE", help="A prompt without a chat template.")
    @click.option(
        "--api-key-file",
        type=_PATH,
        metavar="FILE",
        help=f"A file with the server's API key; or put the key in {API_KEY_VARIABLE}.",
    )
    @click.option(
        "--wait",
        "wait_s",
        type=duration(0.01, 86_400),
        default="5m",
        show_default=True,
        help="Time limit of each response of the server.",
    )
    @namespace_option
    @token_options
    @functools.wraps(function)
    def wrapped(
        naming: FileAddress,
        url: str | None,
        api_key_file: Path | None,
        wait_s: float,
        **flags: object,
    ) -> object:
        given = {f"--{name}": flags.pop(name) for name in ("request", "system", "text")}
        files = {flag: path for flag, path in given.items() if isinstance(path, Path)}
        if len(files) + naming.by_tokens > 1:
            raise UsageError("several prompts were given", limit=f"one of {SOURCES}")
        prompt = token_prompt(naming)
        for flag, path in files.items():
            request = _read_request(path, flag)
            if salt := prompt.request.cache_salt:
                request = msgspec.structs.replace(request, cache_salt=salt)
            is_text = flag != "--request"
            prompt = replace(prompt, request=request, is_text=is_text, file_stem=path.stem)
        if url is not None:
            prompt = replace(prompt, server=EngineServer(url, _api_key(api_key_file), wait_s))
        result: object = function(prompt=prompt, **flags)
        return result

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def require_name_or_prompt(name: str | None, prompt: Prompt) -> None:
    """Raise `UsageError` unless a command has either its argument NAME or a prompt's flags."""
    if (name is None) != (prompt.tokens is not None or prompt.has_request):
        raise UsageError(
            "exactly one name or prompt is required", field="NAME", limit=f"NAME, {SOURCES}"
        )
    if name is not None and (prompt.request.cache_salt or prompt.extras != KeyExtras()):
        raise UsageError(
            "--cache-salt, --adapter and --media do not apply to a name",
            field="NAME",
            limit=SOURCES,
        )


def token_prompt(naming: FileAddress) -> Prompt:
    """Return the prompt that `token_options` describe."""
    tokens, extras = read_tokens(naming.listed, naming.token_file), naming.extras or KeyExtras()
    return Prompt(
        namespace=naming.namespace,
        tokens=None if tokens is None else tokens.tolist(),
        request=SavedRequest(cache_salt=str(extras.cache_salt or "") or None),
        extras=replace(extras, cache_salt=None),
        file_stem=naming.token_file.stem if naming.token_file else "",
    )


def _read_request(path: Path, flag: str) -> SavedRequest:
    if flag == "--request":
        return SavedRequest.read(path, flag)
    text = read_file(path, flag, FILE_BYTES_MAX)
    if flag == "--text":
        return SavedRequest(prompt=text)
    return SavedRequest(messages=[{"role": "system", "content": text}])


def _api_key(file: Path | None) -> str | None:
    if file is not None:
        return parse_token(read_file(file, "--api-key-file"), "--api-key-file")
    key = os.environ.get(API_KEY_VARIABLE)
    return parse_token(key, API_KEY_VARIABLE) if key else None
