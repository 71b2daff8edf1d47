"""Fingerprints and checksums of transformers models."""

from kvorum.client.engines.huggingface.identity import (
    active_adapters,
    adapter_identity,
    fingerprint_of,
    has_revision,
    tokenizer_checksum,
)
from kvorum.client.weights import tensors_checksum, weights_checksum

__all__ = [
    "active_adapters", "adapter_identity", "fingerprint_of", "has_revision", "tensors_checksum",
    "tokenizer_checksum", "weights_checksum",
]  # fmt: skip
