"""Checksums of torch models."""

from kvorum.client.buffers.weights import weights_checksum

__all__ = ["weights_checksum"]
