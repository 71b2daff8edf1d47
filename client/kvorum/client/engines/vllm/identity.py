"""Derives the fingerprint of a vLLM engine and the key extras of its requests.

Pages are stored as the attention backend wrote them, so the fingerprint covers their format as well
as the model.
"""

from __future__ import annotations

import hashlib
import json
import math
import secrets
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import vllm
import vllm.envs
from huggingface_hub import try_to_load_from_cache
from vllm.v1.kv_cache_interface import FullAttentionSpec, MLAAttentionSpec, iter_layer_specs

from kvorum.client import Fingerprint, KeyExtras, MediaHash
from kvorum.client.engines.vllm.messages import PageFormat, Session
from kvorum.core import limits
from kvorum.core.errors import FingerprintError, InvalidArgumentError, TooLargeError

_OTHER_WEIGHTS: Final = (".bin", ".pt", ".pth", ".gguf")
_CONFIG_IGNORED: Final = ("_name_or_path", "name_or_path", "_commit_hash", "transformers_version")
_MODEL_OPTIONS: Final = (
    "dtype",
    "quantization",
    "quantization_config",
    "disable_sliding_window",
    "model_impl",
)
_MEDIA_OPTIONS: Final = ("mm_processor_kwargs", "video_pruning_rate")
_HASH_THREADS: Final = 8
_ADAPTERS_MAX: Final = 4_096


def check_supported(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raise `InvalidArgumentError` unless each page holds the causal KV of a range of tokens."""
    groups = kv_cache_config.kv_cache_groups
    specs = [spec for group in groups for spec in iter_layer_specs(group.kv_cache_spec)]
    kinds = {type(spec) for spec in specs}
    if len(groups) != 1 or not kinds <= {FullAttentionSpec, MLAAttentionSpec}:
        raise InvalidArgumentError(
            f"Kvorum cannot cache this model: it has {len(groups)} KV cache groups of "
            f"{sorted(kind.__name__ for kind in kinds)}",
            field="model",
            limit="one group of full or latent attention",
            hint="if every layer has a sliding window, --disable-sliding-window may help",
        )
    if any(spec.non_causal for spec in specs):
        raise InvalidArgumentError(
            "Kvorum cannot cache this model: its attention is not causal", field="model"
        )
    _check_processes(vllm_config)


def _check_processes(vllm_config: Any) -> None:
    parallel = vllm_config.parallel_config
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        # Each rank has its own scheduler, and the timing of lookups would make them disagree.
        raise InvalidArgumentError(
            "Kvorum does not support several ranks under an external launcher",
            field="distributed_executor_backend",
        )
    if vllm_config.model_config.enable_sleep_mode and not vllm.envs.VLLM_ENABLE_V1_MULTIPROCESSING:
        # Such an engine does not step between calls, so saves would still hold their pages.
        raise InvalidArgumentError(
            "Kvorum does not support sleep mode in an in-process engine",
            field="enable_sleep_mode",
            hint="unset VLLM_ENABLE_V1_MULTIPROCESSING",
        )
    for name in ("decode_context_parallel_size", "prefill_context_parallel_size"):
        if (size := getattr(parallel, name)) > 1:
            raise InvalidArgumentError(
                f"Kvorum does not support context parallelism: {name} is {size}",
                field=name,
                limit="1",
            )


def session_of(
    vllm_config: Any,
    page_tokens: int,
    formats: Mapping[tuple[int, int], PageFormat],
    weights_revision: str | None,
) -> Session:
    """Build the session from the workers' page formats, by pipeline and tensor-parallel rank.

    Raises:
        KvorumError: the weights cannot be identified, or a page is too large.
    """
    model, parallel = vllm_config.model_config, vllm_config.parallel_config
    replicas = math.gcd(*(one.replicas for one in formats.values()))
    shards = parallel.tensor_parallel_size // replicas
    pages = sorted((pp, tp // replicas, one.description) for (pp, tp), one in formats.items())
    page_bytes = max(one.page_bytes for one in formats.values())
    fingerprint = Fingerprint(
        model=model.architecture,
        weights_revision=weights_revision or _model_weights(vllm_config),
        tokenizer="none",  # requests arrive as token ids
        adapter="none",  # LoRA is per request
        kv_dtype="uint8",
        layout="opaque",
        layers=model.get_total_num_hidden_layers(),
        kv_heads=model.get_total_num_kv_heads(),
        head_size=model.get_head_size(),
        rope=f"vllm {vllm.__version__} {_digest(_model_settings(vllm_config), sorted(set(pages)))}",
        tp_size=shards,
        pp_size=parallel.pipeline_parallel_size,
        cp_size=1,
        block_tokens=block_tokens_of(page_tokens, page_bytes),
        codec_class="lossless",
    )
    return Session(fingerprint, secrets.token_hex(8), replicas)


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
    model, draft = vllm_config.model_config, vllm_config.speculative_config
    config = _without(model.hf_config.to_dict(), _CONFIG_IGNORED)
    settings = {name: getattr(model, name) for name in _MODEL_OPTIONS}
    settings |= {name: getattr(model.multimodal_config, name, None) for name in _MEDIA_OPTIONS}
    settings |= {"config": config, "cache_dtype": vllm_config.cache_config.cache_dtype}
    settings["draft"] = draft and (draft.method, draft.model)
    if "long_factor" in str(config):  # LongRoPE selects its factors by the maximum length
        settings["max_model_len"] = model.max_model_len
    return settings


def _without(config: Mapping[Any, Any], names: Iterable[str]) -> dict[str, Any]:
    return {
        str(name): _without(value, names) if isinstance(value, Mapping) else value
        for name, value in config.items()
        if name not in names
    }


def _digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()


def _model_weights(vllm_config: Any) -> str:
    model = vllm_config.model_config
    files = _weight_files(model.model, "config.json", model.revision)
    if not files or vllm_config.load_config.load_format == "dummy":
        raise FingerprintError(
            f"cannot identify the weights of {model.model!r}: they are not loaded from local files",
            field="weights_revision",
            hint="set weights_revision in kv_connector_extra_config to a text that identifies them",
        )
    return _files_digest(files)


def _weight_files(location: str, config_name: str, revision: str | None = None) -> list[Path]:
    """Return the weight files of a directory, a single file or a downloaded Hub repository."""
    path = Path(location).expanduser()
    if path.is_file():
        return [path]
    if not path.is_dir():
        try:
            config = try_to_load_from_cache(location, config_name, revision=revision)
        except ValueError:  # not a repository name either
            return []
        if not isinstance(config, str):
            return []
        path = Path(config).parent
    others = (file for file in path.iterdir() if file.suffix in _OTHER_WEIGHTS)
    return sorted(path.glob("*.safetensors")) or sorted(others)


def _files_digest(files: list[Path]) -> str:
    with ThreadPoolExecutor(_HASH_THREADS) as pool:
        return "sha256:" + _digest(*pool.map(_file_digest, files))


def _file_digest(file: Path) -> str:
    target = file.resolve()
    if target.parent.name == "blobs" and len(target.name) == 64:
        return target.name  # the Hub's cache names a large file by its SHA-256
    with file.open("rb") as data:
        return hashlib.file_digest(data, "sha256").hexdigest()


class RequestKeys:
    """Computes what separates the KV of requests with equal tokens. Thread-safe."""

    def __init__(self, vllm_config: Any) -> None:
        media = vllm_config.model_config.multimodal_config
        # With both of its caches off, vLLM numbers media instead of hashing them.
        self._hashes_media = bool(
            vllm_config.cache_config.enable_prefix_caching
            or (media and media.mm_processor_cache_gb)
        )
        self._lock = threading.Lock()
        self._adapters: dict[int, tuple[object, str]] = {}
        self._generation = ""

    def isolate(self) -> None:
        """Give all later requests keys that no earlier request and no other engine has."""
        self._generation = secrets.token_hex(16)

    def extras(self, request: Any) -> KeyExtras:
        """Return a request's key extras. It may read an adapter's files.

        Raises:
            KvorumError: the request's KV cannot be identified, so it must bypass the cache.
            OSError: the adapter's files cannot be read.
        """
        if request.prompt_embeds is not None or request.resumable:
            raise FingerprintError("the request has prompt embeddings or streaming input")
        if request.mm_features and not self._hashes_media:
            raise FingerprintError("vLLM does not hash media while both of its caches are off")
        adapter = self._adapter(request.lora_request) if request.lora_request else ""
        return KeyExtras(
            cache_salt=_digest(request.cache_salt) if request.cache_salt else None,
            adapter=self._generation + adapter or None,
            media=[
                MediaHash(
                    item.mm_position.offset, item.mm_position.length, _digest(item.identifier)
                )
                for item in request.mm_features
            ],
        )

    def _adapter(self, lora: Any) -> str:
        """Identify an adapter by its files. vLLM keeps the weights first loaded under an id."""
        files = _weight_files(lora.lora_path, "adapter_config.json")
        if not files:
            raise FingerprintError("the files of a LoRA adapter are not on this machine")
        files.append(files[0].with_name("adapter_config.json"))
        state = [(file, file.stat().st_size, file.stat().st_ctime_ns) for file in files]
        with self._lock:
            known = self._adapters.get(lora.lora_int_id)
            is_full = len(self._adapters) >= _ADAPTERS_MAX
        if known is None:
            if is_full:
                raise FingerprintError(f"more than {_ADAPTERS_MAX} LoRA adapters were used")
            digest = _files_digest(files)
            with self._lock:
                known = self._adapters.setdefault(lora.lora_int_id, (state, digest))
        if known[0] != state:
            with self._lock:  # for good: either version may now be loaded
                self._adapters[lora.lora_int_id] = (None, "")
            raise FingerprintError("the files of a LoRA adapter changed while it was in use")
        return known[1]
