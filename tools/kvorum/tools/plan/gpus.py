"""The GPUs that `kvorum plan` knows, and the names that people and tools give them."""

from __future__ import annotations

import re
from typing import Final, NamedTuple


class Gpu(NamedTuple):
    """Dense 16-bit TFLOPS and memory from the data sheet, and an assumed price per hour."""

    tflops: float
    memory_gb: int
    price: float


GPUS: Final = {
    "l4": Gpu(121, 24, 0.5),
    "l40s": Gpu(362, 48, 1.0),
    "a100": Gpu(312, 80, 1.5),
    "a100-40gb": Gpu(312, 40, 1.2),
    "h100": Gpu(989, 80, 2.5),
    "h100-pcie": Gpu(756, 80, 2.0),
    "h100-nvl": Gpu(835, 94, 2.5),
    "h200": Gpu(989, 141, 3.5),
    "h200-nvl": Gpu(835, 141, 3.0),
    "b200": Gpu(2_250, 180, 5.5),
    "mi300x": Gpu(1_307, 192, 2.5),
}
"""The first entry of a family is its default variant."""

_WORD: Final = re.compile(
    r"(?P<family>l40s|l4|a100|h100|h200|b200|mi300x)(?![0-9])"
    r"|(?P<board>pcie|nvl)"
    r"|(?P<memory>[0-9]{2,3})\s*gi?b?"
    r"|nvidia|amd|instinct|tesla|hgx|dgx|oam|sxm[4-6]?|hbm[23]e?|[-_\s]"
)


def find_gpu(text: str) -> str | None:
    """Return the key in `GPUS` for a name in lower case; None if it is unknown."""
    if _WORD.sub("", text):
        return None
    words: dict[str, str] = {}
    for match in _WORD.finditer(text):
        words.update({kind: word for kind, word in match.groupdict().items() if word})
    names = [name for name in GPUS if name.partition("-")[0] == words.get("family")]
    # A board without an entry, such as the PCIe A100, has the figures of its family.
    if (board := f"{words.get('family')}-{words.get('board')}") in GPUS:
        names = [board]
    if "memory" in words:
        names = [name for name in names if GPUS[name].memory_gb == int(words["memory"])]
    return next(iter(names), None)
