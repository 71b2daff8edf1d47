"""Derives the fingerprint of a vLLM engine.

Pages are stored as the attention backend wrote them, so the fingerprint covers their format as well
as the model.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
from collections.abc import Collection, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

from kvorum.client import Consistency, Fingerprint
from kvorum.client.admin.hosts import HostInfo
from kvorum.client.config import environment
from kvorum.client.engines.shared import model_files, model_identity
from kvorum.client.engines.shared.keyed import keyed_fingerprint
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.messages.handshake import (
    Formats,
    RowSession,
    Session,
    page_bytes_of,
    replicas_of,
)
from kvorum.client.engines.vllm.model import weights
from kvorum.client.types.topology import NodeStatus
from kvorum.core import limits
from kvorum.core.errors import FingerprintError, KvorumError, TooLargeError
from kvorum.wire.connections.endpoints import boot_id

_LOG: Final = logging.getLogger("vllm.kvorum")

_MODEL_OPTIONS: Final = (
    "dtype",
    "quantization",
    "quantization_config",
    "disable_sliding_window",
    "model_impl",
)
_MEDIA_OPTIONS: Final = ("mm_processor_kwargs", "video_pruning_rate")
_LIST_S: Final = 5.0
_REPORTS_S: Final = 5.0
"""Time within which a member has a report from every host node that serves."""

Result = TypeVar("Result")


def session_of(
    vllm_config: Any,
    fingerprint: Fingerprint,
    formats: Formats,
    settings: ConnectorSettings,
    rows: RowSession | None = None,
) -> Session:
    """Return what the workers need to open their clients."""
    hosts = {position: page.host for position, page in formats.items()}
    home = None
    if rows is None and ranks.spans_hosts(vllm_config.parallel_config, hosts.values()):
        home = settings.host or environment.preferred_host() or boot_id()
    return Session(fingerprint, secrets.token_hex(8), replicas_of(formats), hosts, home, rows=rows)


def block_fingerprint(
    vllm_config: Any,
    page_tokens: int,
    formats: Formats,
    weights_revision: str | None,
    *,
    release: str | None = None,
) -> Fingerprint:
    """Return the fingerprint of an engine that stores blocks. `release` stands for vLLM's own.

    Raises:
        KvorumError: the weights cannot be identified, or a page is too large.
    """
    model, parallel = vllm_config.model_config, vllm_config.parallel_config
    replicas = replicas_of(formats)
    pages = sorted({(pp, tp // replicas, page.description) for (pp, tp), page in formats.items()})
    return Fingerprint(
        model=model.architecture,
        weights_revision=_weights(vllm_config, weights_revision),
        tokenizer="none",  # requests arrive as token ids
        adapter="none",  # LoRA is per request
        kv_dtype="uint8",
        layout="opaque",
        layers=model.get_total_num_hidden_layers(),
        kv_heads=model.get_total_num_kv_heads(),
        head_size=model.get_head_size(),
        rope=_release_and(release, _model_settings(vllm_config), pages, *_encodings(formats)),
        tp_size=parallel.tensor_parallel_size // replicas,
        pp_size=parallel.pipeline_parallel_size,
        cp_size=parallel.prefill_context_parallel_size // ranks.copies(parallel),
        block_tokens=block_tokens_of(page_tokens, page_bytes_of(formats)[0]),
        codec_class="lossless",
    )


def row_fingerprint(
    vllm_config: Any,
    formats: Formats,
    rows: object,
    weights_revision: str | None,
    *,
    is_portable: bool,
    release: str | None = None,
) -> Fingerprint:
    """Likewise for an engine that stores rows, which `rows` describes.

    A portable row has the same bytes at every tensor-parallel size.
    """
    pages: list[object] = [(at, formats[at].description) for at in sorted(formats)]
    if is_portable:
        pages = [*sorted({page.description_without_shapes for page in formats.values()})]
    return replace(
        keyed_fingerprint(vllm_config.model_config.architecture, "vllm rows"),
        weights_revision=_weights(vllm_config, weights_revision),
        rope=_release_and(release, _model_settings(vllm_config), pages, rows, *_encodings(formats)),
    )


def has_blocks(fingerprint: Fingerprint) -> bool:
    """Return whether a fingerprint of `stored_fingerprints` is one of blocks."""
    return fingerprint.adapter == "none"


def stored_fingerprints(
    vllm_config: Any, settings: ConnectorSettings, weights_revision: str | None, release: str | None
) -> list[Fingerprint]:
    """Return those that the cluster has for these weights and this release; none if it is down."""
    return list(stored_namespaces(vllm_config, settings, weights_revision, release).values())


def stored_namespaces(
    vllm_config: Any, settings: ConnectorSettings, weights_revision: str | None, release: str | None
) -> dict[str, Fingerprint]:
    """Return `stored_fingerprints` by the names of their namespaces."""
    prefix = f"vllm {release or releases.version()} "

    async def list_namespaces() -> dict[str, Fingerprint]:
        async with settings.open_admin(_LIST_S) as admin:
            # An engine must also find its namespace while the members have no quorum.
            namespaces = await admin.namespaces(consistency=Consistency.REPLICA)
            return {
                namespace.name: namespace.fingerprint
                for namespace in namespaces
                if settings.may_use(namespace.name)
                and namespace.fingerprint.model == vllm_config.model_config.architecture
                and namespace.fingerprint.rope.startswith(prefix)
            }

    with contextlib.suppress(KvorumError, OSError):
        stored = _run(list_namespaces())
        revision = stored and _weights(vllm_config, weights_revision)
        return {name: kept for name, kept in stored.items() if kept.weights_revision == revision}
    return {}


def may_have_kv(settings: ConnectorSettings, namespaces: Collection[str]) -> set[str]:
    """Return the namespaces that are not known to be empty: all, unless every node has reported."""

    async def read_status() -> tuple[list[NodeStatus], list[HostInfo]]:
        async with settings.open_admin(_LIST_S) as admin:
            return await admin.status(), await admin.hosts()

    try:
        members, hosts = _run(read_status())
    except (KvorumError, OSError):
        return set(namespaces)
    has_reports = all(
        member.reachable and member.uptime_s > _REPORTS_S for member in members
    ) and not any(host.problem or host.silent_s > _REPORTS_S for host in hosts)
    counters = [member.counters for member in members] + [host.counters for host in hosts]
    if not has_reports or any(node.get("cold_restoring") for node in counters):
        return set(namespaces)
    uses = [use for member in members for use in member.namespaces]
    with_blocks = {use.name for use in uses if use.blocks or use.hosts.get("blocks")}
    empty = {use.name for use in uses} - with_blocks
    return set(namespaces) - empty


def _run(call: Coroutine[Any, Any, Result]) -> Result:
    """Use a thread, because the caller's may be running an event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, call).result()


def _weights(vllm_config: Any, revision: str | None) -> str:
    return revision or weights.model_digest(vllm_config.model_config, vllm_config.load_config)


def _release_and(release: str | None, *values: object) -> str:
    return f"vllm {release or releases.version()} {digest(*values)}"


def _encodings(formats: Formats) -> list[list[str]]:
    """Return the distinct encodings of the ranks, in order."""
    distinct = dict.fromkeys(tuple(formats[at].encodings) for at in sorted(formats))
    return [list(encodings) for encodings in distinct if encodings]


def block_tokens_of(page_tokens: int, page_bytes: int) -> int:
    """Return the valid block size nearest to the default that is a whole number of pages."""
    step = math.lcm(page_tokens, limits.BLOCK_TOKENS_MULTIPLE)
    tokens_max = min(limits.BLOCK_TOKENS_MAX, limits.PART_BYTES_MAX // page_bytes * page_tokens)
    if step > tokens_max:
        raise TooLargeError(
            f"vLLM's blocks are too large: {page_tokens} tokens, {page_bytes} bytes",
            field="block_size",
            limit=f"{limits.BLOCK_TOKENS_MAX} tokens and {limits.PART_BYTES_MAX} bytes",
            hint="lower --block-size",
        )
    sizes = range(step, tokens_max + 1, step)
    return min(sizes, key=lambda size: abs(size - limits.BLOCK_TOKENS_DEFAULT))


def _model_settings(vllm_config: Any) -> dict[str, Any]:
    """Return the settings that change the KV of given weights."""
    model = vllm_config.model_config
    settings = {name: getattr(model, name) for name in _MODEL_OPTIONS}
    media = model.multimodal_config
    settings |= {name: getattr(media, name) if media else None for name in _MEDIA_OPTIONS}
    settings |= _encoder_settings(media) if media else {}
    settings["cache_dtype"] = vllm_config.cache_config.cache_dtype
    settings["draft"] = _draft(vllm_config)
    # Omitting defaults keeps namespaces.
    if overrides := getattr(model, "model_class_overrides", None):
        settings["model_class_overrides"] = overrides
    if vllm_config.attention_config.use_non_causal:
        settings["use_non_causal"] = True
    return model_identity.computation(
        model.hf_config,
        settings,
        context_tokens=model.max_model_len,
        files=_quantization_files(vllm_config),
    )


def _quantization_files(vllm_config: Any) -> list[Path]:
    """Return the files that vLLM reads if the configuration does not describe the quantization."""
    model = vllm_config.model_config
    if not model.quantization:
        return []
    described = getattr(model.hf_config, "quantization_config", None)
    if model.quantization == "modelopt_mixed" and "quantized_layers" not in str(described):
        described = None
    if described:
        return []
    if path := getattr(model.hf_config, "quantization_config_file", None):
        return [Path(path)]
    directory = weights.locate(model.model, model.revision, vllm_config.load_config.download_dir)
    return model_files.quantization_files(directory)


def _encoder_settings(media: Any) -> dict[str, Any]:
    """Return further options that change the KV of media. Omitting defaults keeps namespaces."""
    settings = {}
    method = getattr(media, "video_pruning_method", "evs")
    if media.video_pruning_rate and method != "evs":
        settings["video_pruning_method"] = method
    if dtype := getattr(media, "mm_encoder_attn_dtype", None):
        settings["mm_encoder_attn_dtype"] = dtype
    if path := getattr(media, "mm_encoder_fp8_scale_path", None):
        try:
            settings["mm_encoder_fp8_scales"] = Path(path).read_bytes().hex()
        except OSError as error:
            raise FingerprintError(f"cannot read the encoder's FP8 scales: {error}") from error
    return settings


def _draft(vllm_config: Any) -> tuple[str, str] | None:
    """Identify the draft model, if it has KV. Its KV changes only how many drafts are accepted."""
    draft = vllm_config.speculative_config
    if draft is None or not releases.draft_has_kv(draft):
        return None
    if draft.model == vllm_config.model_config.model:  # its layers are among the model's weights
        return draft.method, ""
    try:
        return draft.method, weights.model_digest(draft.draft_model_config, vllm_config.load_config)
    except FingerprintError:
        return draft.method, draft.model
