"""Loads the optional C module, which does the data path's per-byte and per-frame work.

Everything in it has a Python equivalent. `KVORUM_NATIVE=0` selects those, and
`KVORUM_NATIVE=required` makes a missing module an error.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from importlib.util import find_spec
from typing import Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., object])

_SETTING: Final = os.environ.get("KVORUM_NATIVE", "").strip().lower()
IS_TURNED_OFF: Final = _SETTING in ("0", "false", "no", "off")
ENABLED = False
"""Whether the C module is in use; only then is it available as `extension`."""
DESCRIPTION = f"disabled by KVORUM_NATIVE={_SETTING}"
"""What the C module uses, or why it is not in use."""

if not IS_TURNED_OFF:
    try:
        # First, because a process has one libssl, and `ssl` may need a newer one than we link.
        import ssl  # noqa: F401  # see above

        from kvorum.native import _native as extension
    except ImportError as error:
        DESCRIPTION = str(error) if find_spec("kvorum.native._native") else "not built"
        if _SETTING == "required":
            raise ImportError(
                f"KVORUM_NATIVE=required, but the native module is unavailable: {DESCRIPTION}; "
                "reinstall Kvorum with a C compiler and the headers of Python and OpenSSL"
            ) from error
    else:
        ENABLED = True
        DESCRIPTION = f"{extension.TLS_LIBRARY}, CRC-32C with {extension.CRC_INSTRUCTIONS}"


def accelerated(*context: object) -> Callable[[F], F]:
    """Put the C function of the same name in front of a function.

    It handles valid input given as positional arguments, and calls the Python function for the
    rest. `context` holds the result types and functions that it needs; see native/src/frames.c.
    """

    def decorate(function: F) -> F:
        if not ENABLED:
            return function
        wrapper = extension.Accelerated(function.__name__, function, context)
        return cast(F, functools.update_wrapper(wrapper, function))

    return decorate
