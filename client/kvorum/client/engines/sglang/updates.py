"""Detects weight updates in SGLang, which does not notify a storage backend of them.

After an update, only a name that the user gives identifies the weights: a `weights_revision` or a
`namespace`. Every name that the process has used belongs to other weights, even if the backend is
attached again. Any other can be used once SGLang's own caches are flushed: new KV would continue
their prefixes.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from sglang.srt.runtime_context import get_context

from kvorum.client.engines.sglang.identity import Scheduler
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)

_RUNNER_MODULE: Final = "sglang.srt.model_executor.model_runner"
_UPDATER_MODULE: Final = "sglang.srt.model_executor.model_runner_components.weight_updater"
_CHECKER_MODULE: Final = "sglang.srt.model_executor.weight_checker"
_READ_ONLY: Final = ("destroy_weights_update_group", "init_weights_update_group", "load_rejection")
"""Public methods of `WeightUpdater` that change no weight. Any other counts as an update."""
_UPDATE_RECORDS: Final = ("model_runner.update_model_fields", "scheduler.weight_version")
"""What an update from disk, and one with a `weight_version`, leave in SGLang's log of overrides."""


@dataclass(slots=True)
class _History:
    """The names and updates of this process. Only the scheduler's thread changes it."""

    used: set[str | None] = field(default_factory=set)
    outdated: set[str | None] = field(default_factory=set)
    is_updated: bool = False
    needs_flush: bool = False
    flushes: int = 0


_history: Final = _History()


def watch(scheduler: Scheduler | None) -> None:
    """Detect the updates of this process's weights, including earlier ones.

    Raises:
        InvalidArgumentError: the process runs a model whose updates cannot be detected.
    """
    updater = getattr(sys.modules.get(_UPDATER_MODULE), "WeightUpdater", None)
    if updater is not None:
        _intercept(updater)
    elif _RUNNER_MODULE in sys.modules:
        raise InvalidArgumentError(
            "Kvorum cannot detect weight updates in this SGLang: it lacks WeightUpdater",
            field="sglang",
            limit="SGLang 1.0",
        )
    if scheduler is not None:
        _watch_server(scheduler)


def use(revision: str | None, namespace: str | None) -> None:
    """Record the names that a backend has for the present weights. None stands for their files."""
    _history.used |= {revision, namespace}
    if (revision or namespace) in _history.outdated:
        _warn()
    elif _history.needs_flush:
        _LOG.warning(
            "the weights were updated, so this server bypasses Kvorum until /flush_cache is called"
        )


def is_updated() -> bool:
    """Return whether the weights are known to have been updated since the server started."""
    return _history.is_updated


def count_flushes() -> int:
    """Return how often SGLang's own caches were emptied."""
    return _history.flushes


def is_outdated(name: str | None) -> bool:
    """Return whether this process may hold KV of other weights than those with this name."""
    return _history.needs_flush or name in _history.outdated


@functools.cache
def _intercept(updater: type) -> None:
    for name, method in list(vars(updater).items()):
        if inspect.isfunction(method) and not name.startswith("_") and name not in _READ_ONLY:
            setattr(updater, name, _as_update(method))


@functools.cache
def _watch_server(scheduler: Scheduler) -> None:
    """Look for updates before the first attach, and intercept later ones and cache flushes."""
    if any(source in _UPDATE_RECORDS for source, _ in get_context().overrides_log()):
        _record_update()
    checker = sys.modules[_CHECKER_MODULE].WeightChecker
    checker._reset_tensors = _as_update(checker._reset_tensors)  # noqa: SLF001  # random weights
    # Not `flush_cache`: its callers may have bound it already. Each flush clears this pool.
    pool = scheduler.tp_worker.model_runner.req_to_token_pool
    clear = pool.clear

    def clear_and_record() -> None:
        clear()
        _history.needs_flush = False
        _history.flushes += 1

    pool.clear = clear_and_record


def _as_update(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def update(*args: object, **kwargs: object) -> object:
        _record_update()  # first, because a call that fails may have written too
        return method(*args, **kwargs)

    return update


def _record_update() -> None:
    _history.is_updated = True
    _history.needs_flush = True
    if not _history.used <= _history.outdated:
        _history.outdated |= _history.used
        _warn()


def _warn() -> None:
    _LOG.warning(
        "the weights were updated, so this server bypasses Kvorum until the backend is attached "
        "with a weights_revision that names the new ones"
    )
