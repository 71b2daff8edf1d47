"""Flags shared by `put`, `get` and `lookup`: a file's name or token list, and its namespace."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.output import FunctionT
from kvorum.client import KeyExtras, MediaHash
from kvorum.tools.errors import UsageError
from kvorum.tools.files.block_format import FileRecord, TokenArray
from kvorum.tools.files.local_io import read_tokens

NAMESPACE_DEFAULT: Final = "files"

overwrite_option = click.option(
    "--overwrite", is_flag=True, help="Replace an output file that has other contents."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FileAddress:
    """The values of the `file_options` flags; `listed` is the text of `--tokens`."""

    namespace: str
    listed: str | None
    token_file: Path | None
    extras: KeyExtras | None = None

    @property
    def by_tokens(self) -> bool:
        """Whether token ids were given."""
        return self.listed is not None or self.token_file is not None

    def key(self, name: str | None, flag: str) -> str | TokenArray:
        """Return the name, given as `flag`, or the token ids.

        Raises:
            UsageError: none or several were given; see also `read_tokens`.
        """
        tokens = read_tokens(self.listed, self.token_file)
        if name is not None and tokens is None:
            if self.extras is not None:
                raise UsageError(
                    "--cache-salt, --adapter and --media do not apply to a name",
                    field=flag,
                    limit="--tokens or --token-file",
                )
            return name
        if name is None and tokens is not None:
            return tokens
        raise UsageError(
            "exactly one name or token list is required",
            field=flag,
            limit=f"{flag}, --tokens or --token-file",
        )


def file_options(function: FunctionT) -> FunctionT:
    """Add `--namespace`, `--tokens`, `--token-file` and key extras, as one argument `naming`."""
    namespace = click.option(
        "--namespace",
        envvar="KVORUM_NAMESPACE",
        default=NAMESPACE_DEFAULT,
        show_default=True,
        help="Namespace of files.",
    )
    return namespace(token_options(function))


def token_options(function: FunctionT) -> FunctionT:
    """Like `file_options`, for a command that defines `--namespace` itself."""

    @click.option("--tokens", "listed", metavar="ID,...", help="Token ids of the file or prefix.")
    @click.option(
        "--token-ids-file",
        "--token-file",
        "token_file",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="The same, from a JSON list or a NumPy .npy file.",
    )
    @click.option("--cache-salt", help="The cache salt of the prompt or token ids.")
    @click.option("--adapter", help="With token ids: identity of an adapter.")
    @click.option(
        "--media",
        multiple=True,
        metavar="OFFSET:LENGTH:DIGEST",
        help="With token ids: hash of an image at these token positions; repeatable.",
    )
    @functools.wraps(function)
    def wrapped(
        namespace: str,
        listed: str | None,
        token_file: Path | None,
        cache_salt: str | None,
        adapter: str | None,
        media: tuple[str, ...],
        **flags: object,
    ) -> object:
        extras = KeyExtras(cache_salt, adapter, [_media_hash(text) for text in media])
        naming = FileAddress(
            namespace=namespace,
            listed=listed,
            token_file=token_file,
            extras=None if extras == KeyExtras() else extras,
        )
        result: object = function(naming=naming, **flags)
        return result

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def _media_hash(text: str) -> MediaHash:
    match = re.fullmatch(r"(\d{1,10}):(\d{1,10}):(.+)", text)
    if match is None:
        raise UsageError(
            f"invalid media hash {text!r}", field="--media", limit="OFFSET:LENGTH:DIGEST"
        )
    return MediaHash(int(match[1]), int(match[2]), match[3])


def describe(key: str | TokenArray, namespace: str, record: FileRecord) -> Mapping[str, Any]:
    """Return the JSON fields that describe a file."""
    named = {"name": key} if isinstance(key, str) else {"tokens": int(key.size)}
    return {
        "namespace": namespace,
        **named,
        "bytes": record.size,
        "sha256": record.sha256.hex(),
    }
