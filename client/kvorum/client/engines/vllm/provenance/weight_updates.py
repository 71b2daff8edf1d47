"""Detects that an engine's weights or code have changed, and identifies new weights.

vLLM does not notify a connector of an update, and RL frameworks add their own ways to make one.
So every call to the workers and every reset of the prefix cache counts as a possible update. Before
the next request is scheduled, the workers then checksum the weights in their memory, and report
their adapters and any change of the model's code. In the order of an update:

1. `EngineCore.collective_rpc`, or the executor's `add_lora` or `remove_lora`, changes the workers.
2. `KVCacheManager.reset_prefix_cache` empties vLLM's cache, once the connector has released it.
3. `step_hooks` has the weights checked before the next step is planned.

This module replaces the methods of the first two on the engine's own objects.
docs/design/provenance.md lists all.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import secrets
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Protocol

from kvorum.client.engines.shared import model_files
from kvorum.client.engines.shared.model_code import bypass_reason
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.vllm.engine.hooks import EngineObjects, intercept
from kvorum.client.engines.vllm.model import weights
from kvorum.client.engines.vllm.provenance.adapters import AdapterMonitor
from kvorum.client.engines.vllm.provenance.foreign_pages import ForeignPages
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.core.errors import KvorumError

_LOG: Final = logging.getLogger("vllm.kvorum")

_READ_ONLY_CALLS: Final = (
    "compute_weight_checksums",
    "flush_aux_output",
    "get_model_inspection",
    "has_incomplete_weight_update",
    "release_late_interaction_query_cache",
    "synchronize_device",
)
_CHECKPOINTS_MAX: Final = 8
"""Checkpoints of one engine that get a namespace. An RL loop would otherwise create thousands."""


class WeightsId(NamedTuple):
    """The identity of an engine's weights.

    Attributes:
        revision: their `Fingerprint.weights_revision`.
        variant: separates the keys of different weights that have this revision.
        is_private: whether no other engine can have this identity.
    """

    revision: str
    variant: str = ""
    is_private: bool = False


class Probes(NamedTuple):
    """The functions that read a worker's model; see `loaded_weights` and `held_adapters`."""

    checksum_weights: Callable[..., Any]
    held_adapters: Callable[..., Any]
    model_sources: Callable[..., Any]
    changed_code: Callable[..., Any]


class WeightsListener(Protocol):
    """The connector. All calls come from the scheduler's thread, between two steps."""

    def use_weights(self, identity: WeightsId) -> None:
        """Share KV under another identity. vLLM's KV cache is empty."""

    def bypass(self, reason: str) -> None:
        """Neither load nor save until `use_weights`."""

    def release_pages(self) -> None:
        """Release the pages of saves and of waiting requests, which would make a reset fail."""


class WeightMonitor:
    """Intercepts the calls of an engine that may change its weights.

    Attributes:
        revision: identifies the weights that the engine was started with.
        listener: set once the connector has started.
        provenance: tracks the adapters, and the pages of other connectors.

    Raises:
        FingerprintError: there is no `revision`, and the weights are not in local files.
    """

    def __init__(
        self, vllm_config: Any, engine: EngineObjects, revision: str | None, probes: Probes
    ) -> None:
        self.listener: WeightsListener | None = None
        self._config = vllm_config
        self._probes = probes
        self._engine = engine
        self._cache, self._scheduler, self._core = engine.cache, engine.scheduler, engine.core
        self._is_cache_empty = True
        self._may_have_changed = any(self._engine.run_in_workers(probes.changed_code))
        self._code_change = ""
        self._epoch = secrets.token_hex(16)
        """Stands for the weights that no checksum covers. Each call to the workers changes it."""
        self._current, is_complete = self._checksum()
        """The checksum that all KV in vLLM's cache belongs to; empty if that KV is mixed."""
        self._revisions: dict[str, str] = {}
        """The revision of each checksum whose weights came from a known checkpoint."""
        self._tensor_names: set[str] = set()
        sources = self._engine.run_in_workers(probes.model_sources)
        code = sorted({rank.code for rank in sources if rank.code})
        self._code = f" code {digest(*code)}" if code else ""
        """Ends each revision of a model that is not one of vLLM's own."""
        is_elsewhere = any(rank.has_other_checkpoints for rank in sources)
        revision = revision or self._identify_start(
            is_complete=is_complete, is_elsewhere=is_elsewhere
        )
        self.revision = revision + self._code
        self._revisions[self._current] = self.revision
        read_adapters = functools.partial(self._engine.run_in_workers, probes.held_adapters)
        self._adapters = AdapterMonitor(vllm_config, read_adapters)
        self.provenance = Provenance(self._adapters, ForeignPages(self._cache))
        intercept(self._cache, "reset_prefix_cache", self._reset)
        if self._core is None:
            _LOG.warning("Kvorum found no engine core, and detects weight updates only by a reset")
            return
        intercept(self._core, "collective_rpc", self._call_workers)
        if self._adapters.is_enabled:
            intercept(self._core.model_executor, "add_lora", self._change_adapters)
            intercept(self._core.model_executor, "remove_lora", self._change_adapters)
        if self._engine.is_in_process:
            intercept(self._scheduler, "add_request", self._add_request)

    def before_step(self) -> None:
        """Check the adapters, and the weights if they may have changed."""
        self._adapters.confirm()
        # A paused or sleeping engine reports no requests. Its weights may not be readable.
        if self._may_have_changed and self.listener and self._scheduler.has_unfinished_requests():
            self._adapters.refresh(may_be_written=True)
            self._check(self.listener)

    def observe_step(self) -> None:
        """Record whether the step that was just planned puts KV into vLLM's cache."""
        if self._is_cache_empty and self._cache.usage:
            self._is_cache_empty = False

    def _identify_start(self, *, is_complete: bool, is_elsewhere: bool) -> str:
        model, load = self._config.model_config, self._config.load_config
        if is_elsewhere or not weights.has_file_loader(load):
            message = "Kvorum identifies the weights by a checksum in memory: load_format=%s"
            _LOG.warning(message, load.load_format)
            if not is_complete:
                _LOG.warning("Kvorum cannot verify the weights: set weights_revision to share KV")
            return f"in memory {self._current}"
        files = weights.model_files(model, load)
        _LOG.info("Kvorum is hashing the weights: files=%d", len(files))
        revision = model_files.files_digest(files)
        if weights.changed_since_start(self._config, files):
            _LOG.warning(
                "the weight files changed while vLLM started, so Kvorum uses a separate namespace"
            )
            return f"in memory {self._current}"
        self._tensor_names = weights.tensor_names(files)
        return revision

    def _add_request(self, add_request: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Check before each batch, because the user can write to the model without any call."""
        if not self._scheduler.has_unfinished_requests():
            self._may_have_changed = True
        return add_request(*args, **kwargs)

    def _reset(self, reset: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        self._adapters.confirm()
        self._may_have_changed = True
        if self._engine.is_in_process:  # its user may have written to the model directly
            self._epoch = secrets.token_hex(16)
        self._release_pages()
        is_reset = reset(*args, **kwargs)
        if is_reset:
            self._is_cache_empty = True
        return is_reset

    def _release_pages(self) -> None:
        if self.listener and not self._scheduler.running:
            self.listener.release_pages()

    def _change_adapters(self, change: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._adapters.confirm()
        try:
            result = change(*args, **kwargs)
        except BaseException:
            self._may_have_changed = True  # on some of the ranks
            raise
        if self._core.model_executor.is_sleeping:  # the device's memory cannot be read
            self._may_have_changed = True
        else:
            self._adapters.refresh()
        return result

    def _call_workers(
        self,
        call: Callable[..., Any],
        method: object,
        timeout: float | None = None,
        args: Any = (),
        kwargs: Any = None,
    ) -> Any:
        self._adapters.confirm()
        if method not in _READ_ONLY_CALLS:  # first, because a call that fails may have written too
            self._may_have_changed = True
            self._epoch = secrets.token_hex(16)
        started_ns = time.time_ns()
        results = call(method, timeout, args, kwargs)
        if method == "reload_weights":
            with contextlib.suppress(KvorumError, OSError, LookupError, TypeError, ValueError):
                self._identify_reload(started_ns, *args, **(kwargs or {}))
        return results

    def _identify_reload(
        self,
        started_ns: int,
        weights_iterator: object = None,
        weights_path: str | None = None,
        is_checkpoint_format: bool = True,
    ) -> None:
        """Give reloaded weights the revision of an engine that starts from the same files."""
        is_from_files = weights_iterator is None and is_checkpoint_format
        if not (is_from_files and self._tensor_names) or len(self._revisions) >= _CHECKPOINTS_MAX:
            return
        # Workers in other processes have their own copy of the configuration.
        model, load = self._engine.run_in_workers(_weight_source)[0]
        if not model_files.is_local(model.model):
            return  # vLLM does not record which commit of a repository it reloaded
        files = weights.model_files(model, load)
        if weights.tensor_names(files) != self._tensor_names:
            return  # a partial checkpoint leaves some of the earlier weights
        revision = model_files.files_digest(files)
        if not model_files.changed_since(model.model, files, started_ns):
            checksum, _ = self._checksum()
            self._revisions.setdefault(checksum, revision + self._code)

    def _check(self, listener: WeightsListener) -> None:
        self._may_have_changed = False
        if not self._current and not self._has_no_kv():
            return
        if self._has_changed_code(listener):
            return
        checksum, is_complete = self._checksum()
        if checksum == self._current:
            return
        if not self._has_no_kv():
            self._current = ""
            listener.bypass(
                "the weights may have changed, and vLLM still has KV of the earlier ones; "
                "call reset_prefix_cache()"
            )
            return
        self._current = checksum
        if self._core is not None and self._config.model_config.multimodal_config:
            self._core.reset_encoder_cache()  # KV is computed from these outputs of the old weights
        if revision := self._revisions.get(checksum):
            listener.use_weights(WeightsId(revision))
        else:
            revision = f"updated from {digest(self.revision)}"
            listener.use_weights(WeightsId(revision, checksum, is_private=not is_complete))

    def _has_changed_code(self, listener: WeightsListener) -> bool:
        """Bypass the cache if any rank has a change, because the later ranks' KV depends on it."""
        change = max(self._engine.run_in_workers(self._probes.changed_code), default="")
        if change:
            if self._current or change != self._code_change:
                listener.bypass(bypass_reason(change))
            self._current = ""
        self._code_change = change
        return bool(change)

    def _has_no_kv(self) -> bool:
        if self._config.cache_config.enable_prefix_caching:
            return self._is_cache_empty
        self._release_pages()
        return not self._cache.usage

    def _checksum(self) -> tuple[str, bool]:
        """Return the checksum of all ranks, and whether equal weights have an equal one."""
        ranks = self._engine.run_in_workers(self._probes.checksum_weights)
        if not ranks or None in ranks:
            return secrets.token_hex(32), False
        # vLLM divides experts among data-parallel engines, and prefetching reuses layers' memory.
        is_elsewhere = (
            self._config.parallel_config.data_parallel_size > 1 and self._config.model_config.is_moe
        ) or self._config.offload_config.prefetch.offload_group_size > 0
        if is_elsewhere or not all(rank.is_complete for rank in ranks):
            return digest(ranks, self._epoch), False
        return digest(ranks), True


def _weight_source(worker: Any) -> tuple[Any, Any]:
    """Run in a worker, and return the configuration that it last loaded weights with."""
    model = worker.vllm_config.model_config
    source = SimpleNamespace(model=model.model, model_weights=model.model_weights, revision=None)
    return source, worker.vllm_config.load_config
