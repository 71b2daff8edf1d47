"""Keeps root's bytecode out of another user's environment, whose next upgrade it would break.

uv installs no bytecode, so the first process that imports a module creates its `__pycache__`.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path


def leave_environment_to_its_owner() -> None:
    """As root, write no more bytecode, and give what is already written to its source's owner."""
    if os.geteuid() != 0 or Path(__file__).stat().st_uid == 0:
        return
    sys.dont_write_bytecode = True
    os.environ["PYTHONDONTWRITEBYTECODE"] = "1"  # for child processes
    for module in list(sys.modules.values()):
        cached = getattr(getattr(module, "__spec__", None), "cached", None)
        if not cached:
            continue
        file = Path(cached)
        with contextlib.suppress(OSError):  # it has no bytecode, or is read-only
            owner = file.parents[1].stat()
            for path in (file.parent, file):
                if path.lstat().st_uid == 0 != owner.st_uid:
                    os.lchown(path, owner.st_uid, owner.st_gid)
