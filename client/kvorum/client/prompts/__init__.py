"""Caching above the level of KV blocks; see docs/guides/prompts.md."""

from kvorum.client.prompts.chat.sdk import wrap_openai
from kvorum.client.prompts.contexts import ContextMatch, ContextSettings, SharedContexts
from kvorum.client.prompts.conversations import (
    Conversation,
    ConversationIndex,
    delete_salt,
    delete_user,
)
from kvorum.client.prompts.delta import DeltaValues
from kvorum.client.prompts.images import FeatureLevel, ImageFeatures, image_bytes, image_key
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.semantic.cache import SemanticCache, SemanticResult
from kvorum.client.prompts.semantic.embedder import Embedder
from kvorum.client.prompts.semantic.verifier import Verifier
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.template import Dynamic, PromptTemplate, RenderedPrompt, Static
from kvorum.client.prompts.tools import ToolCache
from kvorum.client.types.results import Deletion

__all__ = [
    "ContextMatch",
    "ContextSettings",
    "Conversation",
    "ConversationIndex",
    "Deletion",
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
    "delete_salt",
    "delete_user",
    "image_bytes",
    "image_key",
    "wrap_openai",
]
