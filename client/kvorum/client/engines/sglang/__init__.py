"""The SGLang backend; see docs/guides/sglang.md. Only using `KvorumStorage` imports SGLang."""

from typing import TYPE_CHECKING

from kvorum.system.lazy_exports import lazy_exports

__all__ = ["KvorumStorage"]

if TYPE_CHECKING:
    from kvorum.client.engines.sglang.storage import KvorumStorage
else:
    __getattr__ = lazy_exports(__name__, {"KvorumStorage": ".storage"})
