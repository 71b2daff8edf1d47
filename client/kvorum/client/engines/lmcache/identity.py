"""Identifies the KV of LMCache's engines. LMCache gives a plugin only a model's name."""

from __future__ import annotations

from kvorum.client.engines.shared.keyed import KeyedStore, model_keyspace
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.model_identity import unnamed_weights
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
