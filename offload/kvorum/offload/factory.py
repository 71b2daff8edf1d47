"""Creates offload engines from settings, and adapts one to the codecs' zstd step."""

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
    """Start the configured engine with a software fallback; this may take `start_s`.

    A plug-in that lacks a `required` algorithm or fails its self-test is rejected. The result then
    uses software only, and its `refusal` gives the reason.

    Raises:
        UnavailableError: the plug-in was rejected and `settings.strict` is set.
    """
    settings = settings or OffloadSettings()
    if settings.engine == SOFTWARE:
        return FallbackEngine(settings)
    found = registry.start(settings.engine, required, settings.start_s)
    if isinstance(found, Refusal) and settings.strict:
        raise UnavailableError(
            f"offload engine {found.engine} was rejected: {found.reason}: {found.detail}",
            field="settings.engine",
        )
    return FallbackEngine(settings, found)


class ZstdStep:
    """A codec `Compressor` that starts the named engine on first use.

    It is falsy for `software`: the codecs' own zstd settings are faster and compress better on KV
    planes.

    Raises:
        InvalidArgumentError: the name is invalid.
    """

    def __init__(self, engine: str) -> None:
        self._settings = OffloadSettings(engine=engine)
        self._lock = threading.Lock()
        self._engine: FallbackEngine | None = None

    def __bool__(self) -> bool:
        """Whether an engine other than software is configured."""
        return self._settings.engine != SOFTWARE

    def __call__(self, plane: memoryview) -> bytes:
        """Return a plane as one zstd frame, or b"" if the engine was rejected. Thread-safe.

        The first call may take `start_s`.
        """
        engine = self._started()
        return b"" if engine.refusal else engine.compress(Algorithm.ZSTD, [plane])[0]

    def counts(self) -> dict[str, int]:
        """Return the fallback counters.

        `software`: planes compressed in software. `moved`: those among them on which the engine
        failed or timed out. `refused`: 1 if the engine was rejected.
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
