"""choose: the one way in. Settings go in, an engine that works comes out, whatever is installed.

The zstd step of a codec, done by an offload engine that is started when it is first needed.
"""

from __future__ import annotations

import threading
from collections.abc import Collection

from kvorum.core.errors import UnavailableError
from kvorum.offload import registry
from kvorum.offload.fallback import FallbackEngine
from kvorum.offload.protocol import Algorithm
from kvorum.offload.registry import Refusal
from kvorum.offload.settings import SOFTWARE, OffloadSettings


def choose(
    settings: OffloadSettings | None = None, required: Collection[Algorithm] = ()
) -> FallbackEngine:
    """Start the engine that the settings name, with software behind it.

    Loading and testing a plug-in may take `start_s`; software is there at once.

    Args:
        settings: which engine, and how far it is trusted; software by default.
        required: algorithms that a plug-in must have, or it is refused.

    Returns:
        An engine for all algorithms. If the plug-in was refused it is software, and its `refusal`
        says why.

    Raises:
        UnavailableError: the plug-in was refused, and the settings are strict.
    """
    settings = settings or OffloadSettings()
    if settings.engine == SOFTWARE:
        return FallbackEngine(settings)
    found = registry.start(settings.engine, required, settings.start_s)
    if isinstance(found, Refusal) and settings.strict:
        raise UnavailableError(
            f"offload engine {found.engine} is refused: {found.reason}: {found.detail}",
            field="settings.engine",
        )
    return FallbackEngine(settings, found)


class ZstdStep:
    """Compresses planes with the engine of a name; what it fails software does again.

    The codecs' own zstd is tuned to planes of KV tensors, smaller and faster than software at its
    usual level, so with `software` there is no step, and the codecs do it by themselves.

    Args:
        engine: name of the engine, as in `OffloadSettings`.

    Raises:
        InvalidArgumentError: it cannot be the name of an engine.
    """

    def __init__(self, engine: str) -> None:
        self._settings = OffloadSettings(engine=engine)
        self._lock = threading.Lock()
        self._engine: FallbackEngine | None = None

    def __bool__(self) -> bool:
        """Whether there is an engine to ask."""
        return self._settings.engine != SOFTWARE

    def __call__(self, plane: memoryview) -> bytes:
        """Return a plane as one zstd frame; nothing if the engine was refused.

        The first call starts the engine, which may take `start_s`. Callable from any thread.
        """
        engine = self._started()
        return b"" if engine.refusal else engine.compress(Algorithm.ZSTD, [plane])[0]

    def counts(self) -> dict[str, int]:
        """Return what was done where.

        `software`: planes that the engine did not do; `moved`: those of them that it failed, or was
        late with; `refused`: 1 if the engine was not taken at all.
        """
        engine = self._engine
        if engine is None:
            return {"software": 0, "moved": 0, "refused": 0}
        stats = engine.stats
        return {
            "software": stats.software_items,
            "moved": stats.moved_items,
            "refused": int(engine.refusal is not None),
        }

    def close(self) -> None:
        """Stop the engine, if it was started."""
        with self._lock:
            if self._engine is not None:
                self._engine.close()

    def _started(self) -> FallbackEngine:
        with self._lock:
            if self._engine is None:
                self._engine = choose(self._settings, required={Algorithm.ZSTD})
            return self._engine
