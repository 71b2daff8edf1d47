"""Connector to Hugging Face transformers.

`KvorumCache` is passed to a model's own `generate`, and `CachedGenerator` wraps the model. Both
look up a prompt, fetch the longest stored prefix into the model's cache, compute the rest, and
store new full blocks in the background. Cluster failures never fail a generation.
"""

from typing import TYPE_CHECKING

from kvorum.system.lazy_exports import lazy_exports

__all__ = [
    "CachedGenerator",
    "Generation",
    "GeneratorSettings",
    "KvorumCache",
    "Prefix",
    "fingerprint_of",
]

if TYPE_CHECKING:
    from kvorum.client.engines.transformers.cache import KvorumCache
    from kvorum.client.engines.transformers.generation import Generation
    from kvorum.client.engines.transformers.generator import CachedGenerator
    from kvorum.client.engines.transformers.identity import fingerprint_of
    from kvorum.client.engines.transformers.prefix import Prefix
    from kvorum.client.engines.transformers.settings import GeneratorSettings
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "CachedGenerator": ".generator",
            "Generation": ".generation",
            "GeneratorSettings": ".settings",
            "KvorumCache": ".cache",
            "Prefix": ".prefix",
            "fingerprint_of": ".identity",
        },
    )
