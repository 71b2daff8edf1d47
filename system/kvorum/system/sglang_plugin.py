"""The entry point that stops an SGLang server which names Kvorum, but would run without it.

SGLang imports a storage backend only if it builds its hierarchical cache, so the backend itself
cannot notice that. Like `vllm_plugin`, this runs in every server and imports nothing else.
"""

import contextlib
import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

_BACKEND: Final = "kvorum.client.engines.sglang"
_REFUSAL: Final = (
    "--hicache-storage-backend-extra-config names Kvorum, but SGLang has not attached it: pass "
    "--enable-hierarchical-cache and --hicache-storage-backend dynamic, and none of "
    "--enable-lmcache, --enable-flexkv and --radix-cache-backend. Diffusion models and those with "
    "only sliding windows have no hierarchical cache, so remove Kvorum's options for them"
)


def register() -> None:
    """Check each scheduler once it is built. The other processes of a server have none."""
    scheduler = getattr(sys.modules.get("sglang.srt.managers.scheduler"), "Scheduler", None)
    if scheduler is not None:
        scheduler.__init__ = _checked(scheduler.__init__)


def _checked(initialize: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(initialize)
    def initialize_and_check(scheduler: object, *args: object, **kwargs: object) -> None:
        initialize(scheduler, *args, **kwargs)
        if _names_kvorum(scheduler) and f"{_BACKEND}.storage" not in sys.modules:
            raise ValueError(_REFUSAL)

    return initialize_and_check


def _names_kvorum(scheduler: object) -> bool:
    arguments = getattr(scheduler, "server_args", None)
    options = str(getattr(arguments, "hicache_storage_backend_extra_config", ""))
    if options.startswith("@"):
        with contextlib.suppress(OSError, ValueError):
            options = Path(options[1:]).read_text()
    return _BACKEND in options
