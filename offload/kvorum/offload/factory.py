"""Creates offload engines from settings."""

from __future__ import annotations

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
