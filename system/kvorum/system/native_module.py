"""Tells the operator that a process runs without the C module."""

from __future__ import annotations

import functools
import logging
from typing import Final

from kvorum import native

_LOG: Final = logging.getLogger(__name__)

REMEDY: Final = (
    "unset KVORUM_NATIVE, or reinstall Kvorum with a C compiler and the headers of Python and "
    "OpenSSL"
)


@functools.cache
def log_if_unused() -> None:
    """Log it once per process: as a warning, unless the module was turned off on purpose."""
    if not native.ENABLED:
        _LOG.log(
            logging.INFO if native.IS_TURNED_OFF else logging.WARNING,
            "running without the C module, so transfers are much slower: %s; %s",
            native.DESCRIPTION,
            REMEDY,
        )
