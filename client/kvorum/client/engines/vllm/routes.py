"""The connector's options, and the choice between its two routes.

The *direct* route copies between vLLM's KV cache and the cluster, and addresses blocks by tokens.
It serves one group of full attention. The *tier* route is a secondary tier of vLLM's
`OffloadingConnector`, which also serves sliding windows and recurrent state.
"""

from __future__ import annotations

import copy
import logging
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from kvorum.client import Fingerprint
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.shared.request_pins import PinLimits
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm import identity, ranks, releases
from kvorum.core import limits
from kvorum.core.config.settings import DURATION, SIZE, Kind, choice, require, setting
from kvorum.core.errors import InvalidArgumentError, shown

_LOG: Final = logging.getLogger("vllm.kvorum")

AUTO: Final = "auto"
DIRECT: Final = "direct"
TIER: Final = "tier"
SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108  # where vLLM creates its host cache

FULL_KINDS: Final = frozenset({"Attention", "FullAttention", "MLAAttention"})
_TIER_KINDS: Final = FULL_KINDS | {
    "ChunkedLocalAttention",
    "DFlashSlidingWindow",
    "Mamba",
    "SlidingWindow",
    "SlidingWindowMLA",
}
_SHARED_MEMORY_BYTES_MIN: Final = 1 << 30
_FALLBACK_MARK: Final = " fallback"


def _parse_audit(text: str, field: str) -> AuditMode:
    try:
        return AuditMode(text.lower())
    except ValueError:
        raise InvalidArgumentError(
            f"unknown Kvorum audit mode {shown(text)}", field=field, limit="stop or report"
        ) from None


_AUDIT_MODE: Final = Kind("audit mode", AuditMode, _parse_audit)


@dataclass(frozen=True, kw_only=True)
class Options(ConnectorSettings):
    """The contents of `kv_connector_extra_config`; docs/guides/vllm.md describes them."""

    route: str = choice(AUTO, (AUTO, DIRECT, TIER))
    compatible_release: str | None = None
    cpu_bytes_to_use: int | None = setting(None, SIZE)
    canonical_layout: bool = False
    request_params: bool = False
    trusted_media_ids: bool = False
    shared_contexts: bool = False
    pin_ttl_max_s: float = setting(3600.0, DURATION, 0)
    pin_bytes_max: int = setting(4 << 30, SIZE)
    audit: AuditMode = setting(AuditMode.STOP, _AUDIT_MODE)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.canonical_layout:
            require(self, "route", self.route != DIRECT, "auto or tier with canonical_layout")
            object.__setattr__(self, "route", TIER)

    @classmethod
    def of(cls, vllm_config: Any) -> Self:
        """Parse the options; raises `InvalidArgumentError`."""
        extra: Mapping[str, Any] = vllm_config.kv_transfer_config.kv_connector_extra_config or {}
        given = {str(name).replace("-", "_"): value for name, value in extra.items()}
        release = _parse_release(given.pop("compatible_release", None))
        return replace(cls.parse(given), compatible_release=release)

    @property
    def pin_limits(self) -> PinLimits:
        """What requests and shared contexts may pin."""
        return PinLimits(self.pin_ttl_max_s, self.pin_bytes_max, self.shared_contexts)


def _parse_release(given: object) -> str | None:
    """Return a release as `vllm.__version__` spells it."""
    if given in (None, ""):
        return None
    # A number is refused, because JSON reads 0.40 as 0.4.
    match = isinstance(given, str) and re.fullmatch(r"v?(\d+\.\d+)(\.\d[\w.+]*)?", given.strip())
    if not match:
        raise InvalidArgumentError(
            f"invalid vLLM release {shown(given)}",
            field="compatible_release",
            limit='text such as "0.31.0"',
        )
    return match[1] + (match[2] or ".0")


def prepare(vllm_config: Any) -> bool:
    """Return whether to expect the tier route. Call it before vLLM groups the model's layers.

    Otherwise this makes vLLM put sliding-window layers in one group with full attention, which
    the direct route can serve.
    """
    options, model = Options.of(vllm_config), vllm_config.model_config
    scheduler = vllm_config.scheduler_config
    if options.route == TIER or model.is_hybrid:
        return True
    if scheduler.disable_hybrid_kv_cache_manager:
        return False
    if options.route == DIRECT:
        scheduler.disable_hybrid_kv_cache_manager = True
        return False
    obstacle = _tier_obstacle(vllm_config, options)
    # The cluster may have KV of these engines from the direct route, which was their default.
    was_direct = model.get_sliding_window() or divides_host_cache(vllm_config)
    may_widen = _may_widen_windows(vllm_config)
    if not obstacle and was_direct and may_widen:
        obstacle = _stored_obstacle(vllm_config, options)
    elif obstacle and obstacle == reuse_obstacle(vllm_config):
        obstacle += "; for the tier route, pass --enable-prefix-caching if vLLM accepts that"
    if obstacle and may_widen:
        _LOG.warning(
            "Kvorum takes the direct route, which keeps all tokens of windows: %s", obstacle
        )
        scheduler.disable_hybrid_kv_cache_manager = True
        return False
    return "sliding_attention" in (getattr(model.hf_text_config, "layer_types", None) or ())


def _may_widen_windows(vllm_config: Any) -> bool:
    """Return whether the model may have windows, and they can be treated as full attention."""
    config = vllm_config.model_config.hf_text_config
    # DeepSeek V4's compressor states are windows of a few tokens, and far larger than its KV.
    if getattr(config, "compress_ratios", None) or getattr(config, "compress_rates", None):
        return False
    if getattr(config, "sconv_kernel_size", None):  # vLLM cannot widen Inkling's convolutions
        return False
    return _has_windows(vllm_config) or bool(vllm_config.speculative_config)  # or its draft does


def _has_windows(vllm_config: Any) -> bool:
    config = vllm_config.model_config.hf_text_config
    return bool(
        vllm_config.model_config.get_sliding_window()
        or getattr(config, "attention_chunk_size", None)
        or set(getattr(config, "layer_types", None) or ()) - {"full_attention"}
    )


def _stored_obstacle(vllm_config: Any, options: Options) -> str | None:
    """Return why the cluster's contents keep an engine on the direct route.

    KV from a fallback does not count, or one start with a small /dev/shm would decide for good.
    """
    release = options.compatible_release
    stored = identity.stored_namespaces(vllm_config, options, options.weights_revision, release)
    chosen = {name: kept for name, kept in stored.items() if not _is_fallback(kept)}
    if not any(map(identity.is_direct, chosen.values())):
        return None
    if options.namespace:  # it holds one fingerprint, even if it is empty
        return "its namespace is from that route; for the tier route, name another or delete it"
    used = [chosen[name] for name in identity.may_have_blocks(options, chosen)]
    if used and all(map(identity.is_direct, used)):
        return (
            "the cluster has this model's KV only from that route; "
            "to give up that KV and its pins, set route to tier"
        )
    return None


def _is_fallback(fingerprint: Fingerprint) -> bool:
    return fingerprint.rope.endswith(_FALLBACK_MARK)


def direct_fingerprint(vllm_config: Any, plain: Fingerprint, revision: str | None) -> Fingerprint:
    """Return the fingerprint of an engine on the direct route, marked if that is a fallback.

    The mark says only why a namespace was created. So an engine joins one that exists, with or
    without the mark, and thereby also finds the KV of earlier releases.
    """
    options = Options.of(vllm_config)
    has_draft_on_hosts = vllm_config.speculative_config and divides_host_cache(vllm_config)
    if options.namespace or not (_has_windows(vllm_config) or has_draft_on_hosts):
        return plain  # `prepare` does not ask how it was created
    marked = replace(plain, rope=plain.rope + _FALLBACK_MARK)
    release = options.compatible_release
    stored = identity.stored_fingerprints(vllm_config, options, revision, release)
    if plain in stored:
        return plain
    is_widened = vllm_config.scheduler_config.disable_hybrid_kv_cache_manager
    return marked if marked in stored or (is_widened and options.route == AUTO) else plain


def choose(vllm_config: Any, kv_cache_config: Any) -> str:
    """Return the route for these KV cache groups. All processes of an engine choose the same.

    Raises:
        InvalidArgumentError: no permitted route can serve the engine.
    """
    options, groups = Options.of(vllm_config), releases.groups_of(vllm_config, kv_cache_config)
    _check_processes(vllm_config)
    if getattr(kv_cache_config, "hisparse_host_num_blocks", None) is not None:
        raise InvalidArgumentError(
            "Kvorum does not support HiSparse, whose KV in host memory vLLM gives to no cache",
            field="hisparse_config",
        )
    if options.route != TIER and len(groups) == 1 and groups[0].kinds <= FULL_KINDS:
        page_tokens, page_bytes = groups[0].page_tokens, groups[0].page_bytes
        # The pages of pipeline stages may differ in size.
        has_stages = vllm_config.parallel_config.pipeline_parallel_size > 1
        bytes_fit = page_bytes <= limits.PART_BYTES_MAX or has_stages
        if options.route == DIRECT or (bytes_fit and page_tokens <= limits.BLOCK_TOKENS_MAX):
            return DIRECT
    kinds = {kind for at in kv_cache_config.prefix_cacheable_group_ids for kind in groups[at].kinds}
    reason = _tier_obstacle(vllm_config, options)
    if options.route == DIRECT:
        reason = "the direct route needs one group of full attention; set route to auto"
    elif unknown := sorted(kinds - _TIER_KINDS):
        reason = f"it has layers of the kind {', '.join(unknown)}"
    elif not kinds:
        reason = reason or "it has no KV that vLLM reuses"
    if reason:
        raise InvalidArgumentError(f"Kvorum cannot cache this model: {reason}", field="model")
    return TIER


def divides_host_cache(vllm_config: Any) -> bool:
    """Return whether the tier route needs several files for its host cache; see `tier.shares`."""
    parallel = vllm_config.parallel_config
    if parallel.pipeline_parallel_size > 1 and not releases.offloads_pipeline_stages():
        return True
    return ranks.may_span_hosts(parallel)


def _tier_obstacle(vllm_config: Any, options: Options) -> str | None:
    """Return why this engine cannot use the tier route, whatever its layers are."""
    parallel, shared_bytes = vllm_config.parallel_config, shutil.disk_usage(SHARED_MEMORY).total
    is_hybrid = vllm_config.model_config.is_hybrid
    obstacles = {
        "recurrent state needs --enable-prefix-caching": (
            is_hybrid and not vllm_config.cache_config.enable_prefix_caching
        ),
        "canonical_layout needs all ranks on one host, without Ray or pipeline parallelism": (
            options.canonical_layout and divides_host_cache(vllm_config) and parallel.world_size > 1
        ),
        f"{SHARED_MEMORY} has {shared_bytes >> 20} MiB; raise it or set cpu_bytes_to_use": (
            not options.cpu_bytes_to_use and shared_bytes < _SHARED_MEMORY_BYTES_MIN
        ),
    }
    reasons = (reason for reason, applies in obstacles.items() if applies)
    return reuse_obstacle(vllm_config) or next(reasons, None)


def reuse_obstacle(vllm_config: Any) -> str | None:
    """Return why vLLM itself would not reuse a prefix. A user's flag is no such reason."""
    if not vllm_config.model_config.is_prefix_caching_supported:
        return "vLLM does not support prefix caching for this model or its pooling"
    if vllm_config.cache_config.enable_prefix_caching:
        return None
    if releases.platform().is_cpu() and not vllm_config.scheduler_config.enable_chunked_prefill:
        return "vLLM computes each prompt in one step on this CPU"
    if releases.envs().VLLM_BATCH_INVARIANT or _model_disables_prefix_caching(vllm_config):
        return "vLLM turns prefix caching off for this model or for batch invariance"
    return None


def _model_disables_prefix_caching(vllm_config: Any) -> bool:
    """Run the model's configuration hook on a copy that has prefix caching on."""
    from vllm.model_executor.models.config import MODELS_CONFIG_MAP  # noqa: PLC0415  # rarely used

    hook = MODELS_CONFIG_MAP.get(vllm_config.model_config.architecture)
    if hook is None:
        return False
    trial = copy.copy(vllm_config)
    vars(trial).update({name: copy.copy(part) for name, part in vars(trial).items()})
    trial.cache_config.enable_prefix_caching = True
    try:
        hook.verify_and_update_config(trial)
    except (ValueError, AssertionError, NotImplementedError):
        return True
    return not trial.cache_config.enable_prefix_caching


def _check_processes(vllm_config: Any) -> None:
    parallel, envs = vllm_config.parallel_config, releases.envs()
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        # Each rank has its own scheduler, and the timing of lookups would make them disagree.
        raise InvalidArgumentError(
            "Kvorum does not support several ranks under an external launcher",
            field="distributed_executor_backend",
        )
    if vllm_config.model_config.enable_sleep_mode and not envs.VLLM_ENABLE_V1_MULTIPROCESSING:
        # Such an engine does not step between calls, so saves would still hold their pages.
        raise InvalidArgumentError(
            "Kvorum does not support sleep mode in an in-process engine",
            field="enable_sleep_mode",
            hint="unset VLLM_ENABLE_V1_MULTIPROCESSING",
        )
    is_compiled_graph = not getattr(envs, "VLLM_USE_RAY_V2_EXECUTOR_BACKEND", True)
    if is_compiled_graph and ranks.uses_ray(parallel) and parallel.pipeline_parallel_size > 1:
        # Only the last stage's output reaches the scheduler, so no transfer would ever end.
        raise InvalidArgumentError(
            "Kvorum does not support pipeline parallelism in Ray's compiled graph",
            field="distributed_executor_backend",
            hint="unset VLLM_USE_RAY_V2_EXECUTOR_BACKEND",
        )
