"""Caching above the level of KV blocks; see docs/guides/prompts.md."""

from kvorum.client.prompts.contexts import ContextMatch, ContextSettings, SharedContexts
from kvorum.client.prompts.conversations import Conversation, ConversationIndex
from kvorum.client.prompts.delta import DeltaValues
from kvorum.client.prompts.images import FeatureLevel, ImageFeatures, image_bytes, image_key
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.semantic import Embedder, SemanticCache, SemanticResult, Verifier
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.template import Dynamic, PromptTemplate, RenderedPrompt, Static
from kvorum.client.prompts.tools import ToolCache

__all__ = [
    "ContextMatch",
    "ContextSettings",
    "Conversation",
    "ConversationIndex",
    "DeltaValues",
    "Dynamic",
    "Embedder",
    "FeatureLevel",
    "ImageFeatures",
    "PinnedPrefixes",
    "PromptStore",
    "PromptTemplate",
    "RenderedPrompt",
    "SemanticCache",
    "SemanticResult",
    "SharedContexts",
    "Static",
    "ToolCache",
    "Verifier",
    "image_bytes",
    "image_key",
]
