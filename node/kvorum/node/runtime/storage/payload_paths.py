"""Names of the payload store's files, which both processes of a node open."""

from __future__ import annotations

from pathlib import Path
from typing import Final

PAYLOAD_DIRECTORY: Final = "payload"
SUFFIX: Final = ".seg"


def segment_path(directory: Path, number: int) -> Path:
    """Return a segment's path."""
    return directory / f"{number:08x}{SUFFIX}"
