"""Identifies the weights and LoRA adapters that an SGLang server holds.

SGLang gives a storage backend only the model's name, and keys that contain an adapter's id. The
name says nothing about weights from a daemon, a peer or a plug-in. The id of an adapter in
`--lora-paths` is a hash of its name and path. Checksums of both are therefore added to the keys.
An adapter that is loaded later has a random id, which needs no checksum.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import sys
from typing import Any, Final, TypeAlias

from sglang.srt.runtime_context import get_exec, get_lora

from kvorum.client.buffers.weights import tensors_checksum, weights_checksum
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)

Scheduler: TypeAlias = Any
"""SGLang's `Scheduler`, which is untyped here."""

_SCHEDULER_MODULE: Final = "sglang.srt.managers.scheduler"
_FILE_LOADERS: Final = frozenset(
    f"sglang.srt.model_loader.{name}"
    for name in (
        "expert_pack_loader.ExpertPackModelLoader",
        "loader.BitsAndBytesModelLoader",
        "loader.DefaultModelLoader",
        "loader.GGUFModelLoader",
        "loader.IncModelLoader",
        "loader.LayeredModelLoader",
        "loader.ModelOptModelLoader",
        "loader.PreshardedModelLoader",
        "loader.QuantizedRLModelLoader",
        "loader.RemoteModelLoader",
        "loader.RunaiModelStreamerLoader",
        "loader.ShardedStateLoader",
    )
)
"""Loaders that read the model's path or URL. Exact classes: a subclass may read anything."""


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
def weights_prefix(scheduler: Scheduler) -> str | None:
    """Return the key prefix of the weights that the server started with; None if they are unknown.

    It is empty for weights from the model's files.
    """
    runner = scheduler.tp_worker.model_runner
    loader = type(getattr(runner, "loader", None))
    if f"{loader.__module__}.{loader.__name__}" in _FILE_LOADERS:
        return ""
    # Hashing would stall a running server, and an elastic rank may start without the others.
    if not scheduler.is_initializing or get_exec().moe.elastic_ep_backend is not None:
        return None
    try:
        checksum = weights_checksum(runner.model)
    except Exception as error:  # noqa: BLE001  # any kind of tensor; the other ranks wait below
        _LOG.warning("cannot checksum the weights: error=%r", error)
        checksum = None
    # The KV of each rank depends on the weights of the others.
    checksums = scheduler.world_group.all_gather_object(checksum)
    if None in checksums:
        return None
    digest = hashlib.sha256(" ".join(checksums).encode())
    return f"weights={digest.hexdigest()} "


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
