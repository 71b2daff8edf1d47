"""Derives the key extras of a request, or the reason why it bypasses the cache."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from kvorum.client import KeyExtras, MediaHash
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.provenance.media import MediaDigests, processors_identity
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN
from kvorum.core.errors import FingerprintError

_LOG: Final = logging.getLogger("vllm.kvorum")

_VIDEO_LOADER: Final = "opencv"


def request_keys(
    vllm_config: Any, bypass_reason: str | None = None, *, trusts_media_ids: bool = False
) -> RequestKeys:
    """Return the keys of the engine in this process."""
    video_loader = getattr(releases.envs(), "VLLM_VIDEO_LOADER_BACKEND", _VIDEO_LOADER)
    return RequestKeys(
        vllm_config,
        bypass_reason,
        video_loader,
        processors=processors_identity(vllm_config),
        trusts_media_ids=trusts_media_ids,
    )


def key_extras(
    variant: str,
    cache_salt: str | bytes | None,
    adapter: str = "",
    media: Sequence[MediaHash] = (),
    tags: Sequence[tuple[str, str]] = (),
) -> KeyExtras:
    """Return what an engine with this `RequestKeys.variant` hashes besides a request's tokens."""
    return KeyExtras(
        cache_salt=digest(cache_salt or None, *tags) if cache_salt or tags else None,
        adapter=variant + adapter or None,
        media=media,
    )


class RequestKeys:
    """Computes what separates the KV of requests with equal tokens. Thread-safe.

    With a `bypass_reason`, every request bypasses the cache.

    Attributes:
        variant: identifies weights that the fingerprint does not.
        suspended: why every request bypasses the cache for now.
        trusts_media_ids: whether vLLM's identifier of an item stands for its content.
    """

    def __init__(
        self,
        vllm_config: Any,
        bypass_reason: str | None = None,
        video_loader: str = _VIDEO_LOADER,
        *,
        processors: str = "",
        trusts_media_ids: bool = False,
    ) -> None:
        self._bypass_reason = bypass_reason
        media = vllm_config.model_config.multimodal_config
        # With both of its caches off, vLLM numbers media instead of hashing them.
        hashes_media = vllm_config.cache_config.enable_prefix_caching or (
            media and media.mm_processor_cache_gb
        )
        self.trusts_media_ids = bool(trusts_media_ids and hashes_media)
        self._digests = MediaDigests()
        # Such a connector supplies an encoder's output by its identifier.
        self._has_remote_encoder = getattr(vllm_config, "ec_transfer_config", None) is not None
        self._processors = processors
        self._decoder = _decoder_settings(media, video_loader)
        lora = vllm_config.lora_config
        self._adapts_encoder = bool(lora and lora.enable_tower_connector_lora)
        self.variant = ""
        self.suspended: str | None = None

    def identify_media(self, items: Sequence[Any]) -> list[str]:
        """Return the identity of each of a request's `mm_features`, or `UNKNOWN`. It blocks."""
        if self.trusts_media_ids:
            return [digest(item.identifier, self._processors, *self._decoder) for item in items]
        if self._has_remote_encoder:
            return [UNKNOWN] * len(items)
        try:
            contents = [self._digests.of(item) for item in items]
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum cannot read a request's media")
            return [UNKNOWN] * len(items)
        # An encoder may also read the processors' files, and so give equal tensors other KV.
        return [one if one == UNKNOWN else digest(one, self._processors) for one in contents]

    def obstacle(self, request: Request, adapter: str, media: Sequence[str]) -> str | None:
        """Return why the KV of this request cannot be identified, although that of others can."""
        if request.prompt_embeds is not None or request.resumable:
            return "the request has prompt embeddings or streaming input"
        if releases.has_other_inputs(request):
            return "the request has a bidirectional prefix or token types"
        if UNKNOWN in media:
            return "vLLM's scheduler does not have the content of its media; see trusted_media_ids"
        if adapter and request.mm_features and self._adapts_encoder:
            return "vLLM's encoder cache may have outputs of an earlier adapter"
        return None

    def extras(
        self,
        request: Request,
        adapter: str = "",
        media: Sequence[str] = (),
        tags: Sequence[tuple[str, str]] = (),
    ) -> KeyExtras:
        """Return the key extras of a request whose adapter and media have these identities.

        Raises:
            KvorumError: the request's KV cannot be identified, so it must bypass the cache.
        """
        reason = self._bypass_reason or self.suspended or self.obstacle(request, adapter, media)
        if reason:
            raise FingerprintError(reason)
        if adapter == UNKNOWN:
            raise FingerprintError("its LoRA adapter cannot be identified")
        hashes = [
            MediaHash(item.mm_position.offset, item.mm_position.length, identity)
            for item, identity in zip(request.mm_features, media, strict=True)
        ]
        return key_extras(self.variant, request.cache_salt, adapter, hashes, tags)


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
