"""Derives the key extras of a request, or the reason why it bypasses the cache."""

from __future__ import annotations

from typing import Any, Final

from kvorum.client import KeyExtras, MediaHash
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN
from kvorum.client.engines.vllm.weights import digest
from kvorum.core.errors import FingerprintError

_VIDEO_LOADER: Final = "opencv"


def request_keys(vllm_config: Any, bypass_reason: str | None = None) -> RequestKeys:
    """Return the keys of the engine in this process."""
    video_loader = getattr(releases.envs(), "VLLM_VIDEO_LOADER_BACKEND", _VIDEO_LOADER)
    return RequestKeys(vllm_config, bypass_reason, video_loader)


class RequestKeys:
    """Computes what separates the KV of requests with equal tokens. Thread-safe.

    With a `bypass_reason`, every request bypasses the cache.

    Attributes:
        variant: identifies weights that the fingerprint does not.
        suspended: why every request bypasses the cache for now.
    """

    def __init__(
        self, vllm_config: Any, bypass_reason: str | None = None, video_loader: str = _VIDEO_LOADER
    ) -> None:
        self._bypass_reason = bypass_reason
        media = vllm_config.model_config.multimodal_config
        # With both of its caches off, vLLM numbers media instead of hashing them.
        self._hashes_media = bool(
            vllm_config.cache_config.enable_prefix_caching
            or (media and media.mm_processor_cache_gb)
        )
        self._decoder = _decoder_settings(media, video_loader)
        lora = vllm_config.lora_config
        self._adapts_encoder = bool(lora and lora.enable_tower_connector_lora)
        self.variant = ""
        self.suspended: str | None = None

    def extras(self, request: Request, adapter: str = "") -> KeyExtras:
        """Return the key extras of a request that runs with the adapter of this identity.

        Raises:
            KvorumError: the request's KV cannot be identified, so it must bypass the cache.
        """
        if reason := self._bypass_reason or self.suspended:
            raise FingerprintError(reason)
        if request.prompt_embeds is not None or request.resumable:
            raise FingerprintError("the request has prompt embeddings or streaming input")
        if request.mm_features and not self._hashes_media:
            raise FingerprintError("vLLM does not hash media while both of its caches are off")
        if adapter == UNKNOWN:
            raise FingerprintError("its LoRA adapter cannot be identified")
        if adapter and request.mm_features and self._adapts_encoder:
            raise FingerprintError("vLLM's encoder cache may have outputs of an earlier adapter")
        return KeyExtras(
            cache_salt=digest(request.cache_salt) if request.cache_salt else None,
            adapter=self.variant + adapter or None,
            media=[
                MediaHash(
                    item.mm_position.offset,
                    item.mm_position.length,
                    digest(item.identifier, *self._decoder),
                )
                for item in request.mm_features
            ],
        )


def _decoder_settings(media: Any, video_loader: str) -> list[object]:
    """Return the options, other than defaults, that turn a file into frames or samples.

    vLLM's identifier of an item does not always cover them. They are not in the fingerprint,
    because vLLM itself sets them for some models, whose namespaces would change.
    """
    options = getattr(media, "media_io_kwargs", None) or {}
    settings: list[object] = [item for item in sorted(options.items()) if item[1]]
    if video_loader != _VIDEO_LOADER:
        settings.append(video_loader)
    return settings
