"""Finds the objects of an engine, which passes none of them to a connector."""

from __future__ import annotations

import inspect
from typing import Any


def caller_with(attribute: str) -> Any:  # noqa: ANN401  # engines are untyped here
    """Return the nearest calling object that has an attribute; None if there is none."""
    frame = inspect.currentframe()
    while frame is not None:
        if hasattr(caller := frame.f_locals.get("self"), attribute):
            return caller
        frame = frame.f_back
    return None
