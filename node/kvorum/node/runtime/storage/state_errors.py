"""The error with which a node refuses to start on a `state_dir` that it cannot use."""

from __future__ import annotations

import errno
from pathlib import Path

from kvorum.core.errors import InvalidArgumentError
from kvorum.system.files import NO_SPACE_ERRNOS


def unusable_state(directory: Path, error: OSError) -> InvalidArgumentError:
    """Return the error for a failed operation in `directory`, with its remedy."""
    if error.errno in NO_SPACE_ERRNOS:
        hint = "free some space on its file system"
    elif error.errno == errno.EROFS:
        hint = "repair its file system and mount it for writing, or move the directory"
    else:
        hint = "state_dir must be a writable directory"
    message = f"cannot use {directory}: {error.strerror}"
    return InvalidArgumentError(message, field="state_dir", hint=hint)
