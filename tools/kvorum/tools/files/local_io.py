"""Local input and output of the file commands: files, token lists and progress bars."""

from __future__ import annotations

import contextlib
import hashlib
import io
import math
import os
import shutil
import sys
import tempfile
import tokenize
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

import numpy as np

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.documents import parse_json
from kvorum.core.tokens import token_array
from kvorum.system.files import atomic_write, read_bytes, read_text
from kvorum.tools.errors import FileError, UsageError, file_errors
from kvorum.tools.files.block_format import TokenArray

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

STANDARD: Final = "-"
"""The path that stands for stdin or stdout."""

_TOKEN_FILE_BYTES_MAX: Final = 64 << 20

BAR_BYTES_MIN: Final = 16 << 20
"""Smaller transfers are too short for a progress bar."""


@contextlib.contextmanager
def open_source(path: str) -> Iterator[io.BufferedIOBase]:
    """Open a seekable source; stdin is spooled to a temporary file.

    Raises:
        FileError: it cannot be read or is not seekable.
    """
    with file_errors("read", "FILE", path):
        if path == STANDARD:
            with tempfile.TemporaryFile() as spool:
                shutil.copyfileobj(sys.stdin.buffer, spool)
                spool.seek(0)
                yield spool
        else:
            with Path(path).open("rb") as file:
                if not file.seekable():
                    raise FileError(f"{path} is not a regular file", field="FILE")
                yield file


@contextlib.contextmanager
def open_target(path: str, *, overwrite: bool = False) -> Iterator[BinaryIO]:
    """Open a target that is written atomically when the block ends without an error.

    A device or pipe is written to and not replaced. A link is followed.

    Raises:
        FileError: it cannot be written, or has other contents and `overwrite` is False.
    """
    try:
        if path == STANDARD or _is_special(Path(path)):
            with tempfile.TemporaryFile() as spool:
                yield spool
                spool.seek(0)
                _copy_out(spool, path)
        elif _has_data(Path(path)) and not overwrite:
            with _comparing(Path(path).resolve()) as spool:
                yield spool
        else:
            with _replacing(Path(os.path.realpath(path))) as file:
                yield file
                if _has_data(Path(path)) and not overwrite:  # it has appeared meanwhile
                    raise _exists_error(Path(path))
    except BrokenPipeError:
        raise
    except OSError as error:
        raise FileError(f"cannot write {path}: {error.strerror}", field="--output") from error


def _is_special(path: Path) -> bool:
    return path.exists() and not path.is_file() and not path.is_dir()


def _has_data(path: Path) -> bool:
    """An empty file, as from `mktemp`, has nothing to lose."""
    return path.is_file() and path.stat().st_size > 0


@contextlib.contextmanager
def _comparing(path: Path) -> Iterator[BinaryIO]:
    """Leave a file as it is, and raise `FileError` unless it has what the block writes."""
    with tempfile.TemporaryFile(dir=path.parent) as spool:
        yield spool
        spool.seek(0)
        wanted = hashlib.file_digest(spool, "sha256").digest()
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").digest() != wanted:
            raise _exists_error(path)


def _exists_error(path: Path) -> FileError:
    return FileError(
        f"{path} exists with other contents", field="--output", hint="--overwrite replaces it"
    )


def _copy_out(spool: BinaryIO, path: str) -> None:
    if path == STANDARD:
        shutil.copyfileobj(spool, sys.stdout.buffer)
        sys.stdout.buffer.flush()
    else:
        with Path(path).open("wb") as sink:
            shutil.copyfileobj(spool, sink)


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    if path.is_dir():
        raise FileError(f"{path} is a directory", field="--output")
    try:
        mode = path.stat().st_mode & 0o777
    except FileNotFoundError:
        mode = None
    with atomic_write(path, 0o666 if mode is None else mode, is_shared=True) as file:
        if mode is not None:  # an existing file keeps its mode, whatever the umask
            os.fchmod(file.fileno(), mode)
        yield file


def read_tokens(listed: str | None, path: Path | None) -> TokenArray | None:
    """Return the token ids of `--tokens` or `--token-file`; None if neither was given.

    Raises:
        UsageError: both were given, or the list is malformed.
        FileError: the file cannot be read or is neither JSON nor NumPy.
        InvalidArgumentError: they are not token ids; see `kvorum.core.tokens.token_array`.
    """
    if listed is not None and path is not None:
        raise UsageError("--tokens and --token-file are mutually exclusive", field="--tokens")
    if listed is not None:
        return token_array(_parse_list(listed))
    if path is not None:
        return token_array(_read_token_file(path))
    return None


def _parse_list(text: str) -> list[int]:
    try:
        return [int(word) for word in text.split(",")]
    except ValueError:
        raise UsageError(
            f"invalid token list {text!r:.100}",
            field="--tokens",
            limit="comma-separated integers, such as 1,2,3",
        ) from None


def _read_token_file(path: Path) -> list[int] | np.ndarray[tuple[int, ...], np.dtype[np.integer]]:
    flag = "--token-file"
    try:
        if path.suffix.lower() == ".npy":
            return _parse_npy(read_bytes(path, _TOKEN_FILE_BYTES_MAX, flag))
        value = parse_json(read_text(path, _TOKEN_FILE_BYTES_MAX, flag), str(path), flag, 1)
    except OSError as error:
        raise FileError(f"cannot read {path}: {error.strerror}", field=flag) from error
    except InvalidArgumentError as error:
        raise FileError(error.message, field=flag, limit=error.limit or ".json or .npy") from error
    except (ValueError, RecursionError, tokenize.TokenError) as error:
        raise FileError(
            f"cannot parse {path}: {error}", field=flag, limit=".json or .npy"
        ) from error
    if not isinstance(value, list):
        raise FileError(
            f"{path} does not contain a list", field="--token-file", limit="a JSON list of integers"
        )
    return value


def _parse_npy(data: bytes) -> np.ndarray[tuple[int, ...], np.dtype[np.integer]]:
    """Parse a NumPy file. `numpy.load` would allocate whatever its header declares."""
    file = io.BytesIO(data)
    if np.lib.format.read_magic(file) == (1, 0):
        shape, _, dtype = np.lib.format.read_array_header_1_0(file)
    else:
        shape, _, dtype = np.lib.format.read_array_header_2_0(file)
    if math.prod(shape) * max(dtype.itemsize, 1) > len(data) or min(shape, default=0) < 0:
        raise ValueError(f"the file is too short for the shape {shape!s:.100}")
    return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)


class TransferProgress:
    """Shows a transfer's progress in `bars`, if given."""

    def __init__(self, label: str, bars: Progress | None = None) -> None:
        self._label = label
        self._bars = bars
        self._task: TaskID | None = None

    def begin(self, size: int) -> None:
        """Start a transfer of `size` bytes."""
        if self._bars is not None and size >= BAR_BYTES_MIN:
            self._task = self._bars.add_task(self._label, total=size)

    def advance(self, size: int) -> None:
        """Record `size` transferred bytes."""
        if self._bars is not None and self._task is not None:
            self._bars.advance(self._task, size)


@contextlib.contextmanager
def transfer_bar(label: str, *, quiet: bool) -> Iterator[TransferProgress]:
    """Yield a transfer with a progress bar if stderr is a terminal and not `quiet`."""
    if quiet or not sys.stderr.isatty():
        yield TransferProgress(label)
        return
    from rich.console import Console  # noqa: PLC0415  # only a terminal needs them
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn  # noqa: PLC0415  # likewise

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bars:
        yield TransferProgress(label, bars)
