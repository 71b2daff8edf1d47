"""The English, Python and Chinese texts on which `bench.codecs` evaluates codecs.

They are fixed files, so that results stay comparable between versions.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

_HERE: Final = Path(__file__).parent / "texts"
_NAMES: Final = ("en", "code", "zh")


def texts() -> dict[str, str]:
    """Return the texts by name."""
    return {name: (_HERE / f"{name}.txt").read_text(encoding="utf-8") for name in _NAMES}


def calibration_text() -> str:
    """Return the calibration text, which is separate from the evaluation texts."""
    return (_HERE / "calibration.txt").read_text(encoding="utf-8")
