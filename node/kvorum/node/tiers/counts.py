"""Lists the tiers' counters for a status."""

from __future__ import annotations

from collections.abc import Iterable


def counts_by_name(counters: object, prefix: str = "") -> dict[str, int]:
    """Return the fields of a dataclass with slots. `dataclasses.asdict` would copy each one."""
    names: Iterable[str] = counters.__slots__  # type: ignore[attr-defined]  # see above
    return {prefix + name: getattr(counters, name) for name in names}
