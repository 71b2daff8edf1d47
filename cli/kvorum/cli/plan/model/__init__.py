"""Derives a model's KV size, weights and prefill work from its checkpoint."""

from kvorum.cli.plan.model.sizes import Checkpoint, Doubt, Model, describe, read_checkpoint

__all__ = ["Checkpoint", "Doubt", "Model", "describe", "read_checkpoint"]
