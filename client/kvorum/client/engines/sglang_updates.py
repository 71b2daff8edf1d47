"""Detects weight updates in SGLang, which does not notify a storage backend of them.

SGLang identifies a model only by its name. After an update, every namespace that the process has
used therefore belongs to other weights, even if the backend is attached again.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable
from typing import Final

from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)

_RUNNER_MODULE: Final = "sglang.srt.model_executor.model_runner"
_UPDATER_MODULE: Final = "sglang.srt.model_executor.model_runner_components.weight_updater"
_READ_ONLY: Final = ("destroy_weights_update_group", "init_weights_update_group", "load_rejection")
"""Public methods of `WeightUpdater` that change no weight. Any other counts as an update."""

_used: Final[set[str]] = set()
_outdated: Final[set[str]] = set()


def watch(namespace: str) -> None:
    """Record that this process's present weights use a namespace.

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
    _used.add(namespace)
    if is_outdated(namespace):
        _warn(namespace)


def is_outdated(namespace: str) -> bool:
    """Return whether the weights have been updated since this process first used a namespace."""
    return namespace in _outdated


@functools.cache
def _intercept(updater: type) -> None:
    for name, method in list(vars(updater).items()):
        if inspect.isfunction(method) and not name.startswith("_") and name not in _READ_ONLY:
            setattr(updater, name, _as_update(method))


def _as_update(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def update(*args: object, **kwargs: object) -> object:
        for namespace in _used - _outdated:  # first, because a call that fails may have written too
            _outdated.add(namespace)
            _warn(namespace)
        return method(*args, **kwargs)

    return update


def _warn(namespace: str) -> None:
    _LOG.warning(
        "the weights were updated, so this server bypasses Kvorum until it has another namespace: "
        "namespace=%s",
        namespace,
    )
