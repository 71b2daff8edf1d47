"""Identifies the KV of LMCache's engines. LMCache gives a plugin only a model's name."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable

from kvorum.client.engines.shared.callers import caller_with
from kvorum.client.engines.shared.keyed import KeyedStore, model_keyspace
from kvorum.client.engines.shared.model_code import ModelCode
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.model_identity import package_of, unnamed_weights
from kvorum.client.engines.shared.settings import ConnectorSettings


def open_store(
    settings: ConnectorSettings, model: str, page_format: str, chunk_tokens: int
) -> tuple[KeyedStore, bytes]:
    """Return the store for the weights that the user has named, and the prefix of their keys.

    Raises:
        KvorumError: there is no `weights_revision`, or see `ConnectorSettings.open_client`.
    """
    if not (settings.weights_revision or "").strip():
        raise unnamed_weights("LMCache passes on neither their files nor the engine's settings")
    identity = digest(settings.weights_revision)
    fingerprint, prefix = model_keyspace(settings, model, page_format, identity)
    return KeyedStore(settings, fingerprint, chunk_tokens), prefix.encode()


def watch_code() -> Callable[[], str]:
    """Return a cheap function that describes a change of the model's code; empty without any.

    The model is known only if a worker of vLLM is creating the plugin.
    """
    worker = caller_with("get_model")
    if worker is None:
        return str
    model = worker.get_model()
    platform = getattr(sys.modules.get("vllm.platforms"), "current_platform", worker)
    code = ModelCode(model, ("vllm", "lmcache", package_of(type(platform))))
    return functools.partial(code.lasting_change, model)
