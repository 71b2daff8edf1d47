"""Reuses responses for prompts with the same meaning; see docs/guides/semantic-cache.md."""

from kvorum.client.prompts.semantic.cache import SemanticCache, SemanticResult
from kvorum.client.prompts.semantic.embedder import Embedder
from kvorum.client.prompts.semantic.verifier import Verifier

__all__ = ["Embedder", "SemanticCache", "SemanticResult", "Verifier"]
