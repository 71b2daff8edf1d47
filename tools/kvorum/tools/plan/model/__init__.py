"""Derives a model's KV size, weights and prefill work from its checkpoint."""
