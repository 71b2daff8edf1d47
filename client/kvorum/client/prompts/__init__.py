"""Caching above the level of KV blocks; see docs/guides/prompts.md."""

from kvorum.client.prompts.store import PromptStore

__all__ = [
    "PromptStore",
]
