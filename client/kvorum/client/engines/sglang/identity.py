"""Identifies the model and the LoRA adapters that an SGLang server holds.

SGLang gives a storage backend only the model's name, so the weights and settings are read from its
scheduler. Its keys contain an adapter's id, which for one in `--lora-paths` is a hash of its name
and path. A checksum is therefore added to those. An adapter that is loaded later has a random id.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import re
import secrets
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeAlias

import sglang
from sglang.srt.platforms import current_platform
from sglang.srt.plugins.hook_registry import HookRegistry
from sglang.srt.runtime_context import (
    get_context,
    get_exec,
    get_lora,
    get_model,
    get_observability,
    get_spec,
)

from kvorum.client.buffers.weights import tensors_checksum, weights_checksum
from kvorum.client.engines.shared import model_files
from kvorum.client.engines.shared.model_code import ModelCode, is_from
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.model_identity import (
    computation,
    engine_code,
    package_of,
    unnamed_weights,
)
from kvorum.core.errors import FingerprintError, InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)

Scheduler: TypeAlias = Any
"""SGLang's `Scheduler`, which is untyped here."""

_SCHEDULER_MODULE: Final = "sglang.srt.managers.scheduler"
_FILE_LOADERS: Final = frozenset(
    f"sglang.srt.model_loader.{name}"
    for name in (
        "loader.BitsAndBytesModelLoader",
        "loader.DefaultModelLoader",
        "loader.GGUFModelLoader",
        "loader.IncModelLoader",
        "loader.LayeredModelLoader",
        "loader.ModelOptModelLoader",
        "loader.QuantizedRLModelLoader",
        "loader.RunaiModelStreamerLoader",
        "loader.ShardedStateLoader",
    )
)
"""Loaders that read only the model's files. Exact classes: a subclass may read anything."""
_HARMLESS_MODEL_OPTIONS: Final = re.compile(
    r"model_path|revision|download_dir|load_format|model_loader_extra_config|model_checksum"
    r"|trust_remote_code|context_length|json_model_override_args|model_config_parser"
    r"|decrypted_(draft_)?config_file|modelopt_(checkpoint_save|export)_path|custom_weight_loader"
    r"|(startup_weight|weight_loader|weight_cache|remote_instance|checkpoint_engine)_.*"
    r"|modelexpress_config|engine_info_bootstrap_port|delete_ckpt_after_loading"
)
"""These act only through the weights and the configuration. The rest of SGLang's `model` count."""
_OTHER_OPTIONS: Final = re.compile(
    r"(?!speculative_|_).*(_dtype|attention_backend|attn_backend|indexer|quant|fp4|int8|replay).*"
    r"|dllm_.*|kt_weight_path|kt_method|kt_max_deferred_experts_per_token|engram_config|enable_mis"
    r"|lora_target_modules|experts_shared_outer_loras|uno_lora_path|enable_page_major_kv_layout"
    r"|mm_process_config|image_processor_backend|enable_precise_embedding_interpolation"
    r"|speculative_draft_(kv_cache_dtype|model_quantization)|dsa_(prefill|decode)_backend"
)
"""Arguments of the other groups that change the values or the encoding of a pool."""
_MODEL_MODULES: Final = ("sglang.srt.layers.", "sglang.srt.models.")
_PATH_SUFFIXES: Final = ("_path", "_file", "_config", "_profile")
_REPOSITORY: Final = re.compile(r"[\w.-]{1,96}/[\w.-]{1,96}")
_VARIABLES: Final = re.compile(r"SGLANG_.*(DSV4|DSA|NSA|INDEXER|FP4|FP8|QUANT|ROPE|PARTITION)")


def calling_scheduler() -> Scheduler | None:
    """Return the scheduler that is attaching the backend; None in a process that has none.

    SGLang neither passes it nor keeps it in a global, so it is taken from the call stack.

    Raises:
        InvalidArgumentError: something else attaches the backend in a server.
    """
    module = sys.modules.get(_SCHEDULER_MODULE)
    if module is None:
        return None
    frame = inspect.currentframe()
    while frame is not None:
        caller = frame.f_locals.get("self")
        if isinstance(caller, module.Scheduler):
            return caller
        frame = frame.f_back
    raise InvalidArgumentError(
        "Kvorum cannot identify the weights in this SGLang: no scheduler attaches the backend",
        field="sglang",
        limit="SGLang 1.0",
    )


@functools.cache
def identify(scheduler: Scheduler, revision: str | None) -> str:
    """Return a digest of all that decides the server's KV. `revision` names its weights.

    Raises:
        FingerprintError: there is no `revision`, and the weights cannot be identified.
    """
    model = scheduler.model_config
    directory = model_files.locate(model.model_path, model.revision)
    files = model_files.quantization_files(directory)
    if model.is_multimodal:
        files = model_files.media_files(directory)
    values = computation(model.hf_config, _options(), context_tokens=model.context_len, files=files)
    if model_files.changed_since(model.model_path, files, _started_ns(scheduler)):
        _LOG.warning("the model's files have changed since the server started, so it shares no KV")
        values["files"] = secrets.token_hex(16)
    code = engine_code(scheduler.tp_worker.model_runner.model, "sglang")
    return digest(sglang.__version__, revision or _weights(scheduler), values, code, _draft())


@functools.cache
def watch_code(scheduler: Scheduler) -> Callable[[], str]:
    """Return a cheap function that describes a change of the model's code; empty without any.

    A change on any rank counts, because the KV of the others may depend on it.
    """
    model = scheduler.tp_worker.model_runner.model
    code = ModelCode(model, ("sglang", package_of(type(current_platform))))
    change = code.initial_change or _plugin_hook(code)
    if get_observability().forward_hooks:  # they may match only the layers of another rank
        change = "--forward-hooks"
    if _ranks_attach_together(scheduler):
        change = max(scheduler.world_group.all_gather_object(change))
    return lambda: change or code.lasting_change(model)


def _plugin_hook(code: ModelCode) -> str:
    """Describe a plug-in's hook in the model. SGLang hides those in wrappers of its own."""
    for target, hooks in HookRegistry._hooks.items():  # noqa: SLF001  # SGLang has no getter
        functions = [hook for _, hook, _ in hooks if not isinstance(hook, type)]
        is_foreign = not all(is_from(function, code.packages) for function in functions)
        if is_foreign and target.startswith(_MODEL_MODULES):
            return f"a plug-in's hook in {target}"
    return ""


def _ranks_attach_together(scheduler: Scheduler) -> bool:
    """Ranks handle a later attach at different times, and an elastic one may start alone."""
    return bool(scheduler.is_initializing) and get_exec().moe.elastic_ep_backend is None


def _options() -> dict[str, object]:
    """Return the arguments and variables that may change the KV, with files by their content."""
    options = {}
    for name, value in get_context().resolved_server_args_dict().items():
        is_of_model = name in get_model() and not _HARMLESS_MODEL_OPTIONS.fullmatch(name)
        if is_of_model or _OTHER_OPTIONS.fullmatch(name):
            options[name] = _by_content(value) if name.endswith(_PATH_SUFFIXES) else value
    return options | {name: value for name, value in os.environ.items() if _VARIABLES.match(name)}


def _by_content(value: object) -> object:
    if not isinstance(value, str):
        return value
    path = str(model_files.locate(value)) if _REPOSITORY.fullmatch(value) else value
    if os.path.exists(path):  # noqa: PTH110  # it may be a long JSON
        return model_files.files_digest(model_files.weight_files(Path(path)))
    return value


def _draft() -> list[str | None]:
    """Identify a draft model. Its KV changes only how many drafts are accepted."""
    spec, model = get_spec(), get_model()
    path = spec.speculative_draft_model_path
    if not path or path == model.model_path:
        return [spec.speculative_algorithm]
    directory = model_files.locate(path, spec.speculative_draft_model_revision, model.download_dir)
    files = model_files.weight_files(directory)
    return [spec.speculative_algorithm, model_files.files_digest(files) if files else path]


def _weights(scheduler: Scheduler) -> str:
    """Identify the weights that the server started with."""
    if not _ranks_attach_together(scheduler):
        if from_files := _files_digest(scheduler):
            return from_files
        raise unnamed_weights("they are not those of local files, and this rank has only a part")
    group = scheduler.world_group
    hosts = group.all_gather_object(socket.gethostname())
    reads_files = hosts.index(socket.gethostname()) == group.rank_in_group  # one rank of each host
    by_host = set(group.all_gather_object(_files_digest(scheduler) if reads_files else "")) - {""}
    if None not in by_host:
        return " ".join(sorted(by_host))
    # The KV of each rank depends on the weights of the others.
    checksums = group.all_gather_object(_memory_checksum(scheduler))
    if None in checksums:
        raise unnamed_weights("they are not those of local files, and cannot be read in memory")
    return f"in memory {digest(*checksums)}"


def _files_digest(scheduler: Scheduler) -> str | None:
    """Return the digest of the weight files; None if the server may have other weights."""
    runner, model = scheduler.tp_worker.model_runner, scheduler.model_config
    loader = type(getattr(runner, "loader", None))
    if f"{loader.__module__}.{loader.__name__}" not in _FILE_LOADERS:
        return None
    patterns = getattr(runner.model, "allow_patterns_overrides", None) or ()
    if getattr(runner.model, "secondary_weights", ()) or any("/" in one for one in patterns):
        return None
    location, started_ns = model.model_path, _started_ns(scheduler)
    try:
        directory = model_files.locate(location, model.revision, get_model().download_dir)
        files = model_files.weight_files(directory, str(get_model().load_format))
        _LOG.info("Kvorum is hashing the weights: files=%d", len(files))
        content = model_files.files_digest(files)
        if model_files.is_local(location):
            has_changed = model_files.changed_since(location, files, started_ns)
        else:
            has_changed = model_files.branch_may_have_moved(directory, started_ns)
    except (FingerprintError, OSError, LookupError, ValueError) as error:  # the other ranks wait
        _LOG.warning("cannot hash the weight files: error=%r", error)
        return None
    if has_changed:
        _LOG.warning("the weight files have changed since the server started")
    return content if files and not has_changed else None


def _memory_checksum(scheduler: Scheduler) -> str | None:
    try:
        return weights_checksum(scheduler.tp_worker.model_runner.model)
    except Exception as error:  # noqa: BLE001  # any kind of tensor; the other ranks wait
        _LOG.warning("cannot checksum the weights: error=%r", error)
        return None


def _started_ns(scheduler: Scheduler) -> int:
    """Return the time at which the scheduler began to read the model."""
    running_s = time.perf_counter() - scheduler.scheduler_startup_begin
    return time.time_ns() - int(running_s * 1e9)


@functools.cache
def key_adapters_by_content(scheduler: Scheduler) -> None:
    """Add the checksum of a `--lora-paths` adapter to the `extra_key` of each request that uses it.

    SGLang derives the keys of its own caches and of the storage backend from `extra_key`.
    """
    named = {reference.lora_id for reference in get_lora().lora_paths or ()}
    manager = scheduler.tp_worker.model_runner.lora_manager
    if not named or manager is None:
        return
    checksums = {one: _adapter_checksum(manager.loras[one]) for one in named & manager.loras.keys()}
    request_class = sys.modules[_SCHEDULER_MODULE].Req
    initialize = request_class.__init__

    @functools.wraps(initialize)
    def initialize_with_checksum(*args: object, **kwargs: object) -> None:
        if checksum := checksums.get(kwargs.get("lora_id")):
            kwargs["extra_key"] = f"{kwargs.get('extra_key') or ''}{checksum}"
        initialize(*args, **kwargs)

    request_class.__init__ = initialize_with_checksum


def _adapter_checksum(adapter: Any) -> str:  # noqa: ANN401  # SGLang is untyped here
    tensors = adapter.embedding_layers | adapter.added_tokens_embeddings
    for layer in adapter.layers:
        tensors |= layer.weights
    return tensors_checksum(tensors, prefix=f"rank={adapter.config.r} scaling={adapter.scaling}")
