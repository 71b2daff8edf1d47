"""Reads the files that a user names."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

from kvorum.core import limits
from kvorum.core.errors import (
    InvalidArgumentError,
    TooLargeError,
)
from kvorum.core.limits import CLUSTER_FILE_CHARS_MAX
from kvorum.placement.cluster_file import ClusterFile
from kvorum.system.files import read_text
from kvorum.tools.errors import FileError, UsageError, file_errors


def read_file(path: Path, flag: str, bytes_max: int = limits.SETTINGS_FILE_BYTES_MAX) -> str:
    """Return the text of the file that `flag` names.

    Raises:
        FileError: it cannot be read, or is not text.
        TooLargeError: it is larger than `bytes_max`.
    """
    try:
        return read_text(path, bytes_max, flag)
    except OSError as error:
        raise FileError(f"cannot read {path}: {error.strerror}", field=flag) from error
    except TooLargeError:
        raise
    except InvalidArgumentError as error:
        raise FileError(error.message, field=flag) from error


def read_cluster_file(path: Path) -> ClusterFile:
    """Read and parse the file named by `--cluster`.

    Raises:
        FileError: it cannot be read.
        InvalidArgumentError: it is not a valid cluster file.
    """
    return ClusterFile.parse(read_file(path, "--cluster", CLUSTER_FILE_CHARS_MAX))


@contextmanager
def open_log(name: str) -> Iterator[BinaryIO]:
    """Open the log. A pipe is copied to a temporary file, because the log is read twice."""
    if name == "-" and sys.stdin.isatty():
        raise UsageError("no log was given", field="log", hint="name a file, or pipe it to stdin")
    with file_errors("read", "log", name), ExitStack() as stack:
        file = sys.stdin.buffer if name == "-" else stack.enter_context(Path(name).open("rb"))
        if not file.seekable():
            copy = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(file, copy)
            file = copy
        yield file
