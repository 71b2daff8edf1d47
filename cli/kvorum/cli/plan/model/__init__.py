"""Derives a model's KV size, weights and prefill work from its checkpoint."""

from kvorum.cli.plan.model.checkpoint import Checkpoint, read_checkpoint
from kvorum.cli.plan.model.doubts import Doubt
from kvorum.cli.plan.model.sizes import Model, describe

__all__ = ["Checkpoint", "Doubt", "Model", "describe", "read_checkpoint"]
