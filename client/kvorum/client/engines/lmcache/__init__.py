"""Plugins for LMCache; see docs/guides/lmcache.md.

`KvorumL2Adapter` is for `lmcache server`, and `KvorumConnectorAdapter` for in-process mode. Each is
imported on first use, because they load different parts of LMCache.
"""

from kvorum.system.lazy_exports import lazy_exports

__getattr__ = lazy_exports(
    __name__, {"KvorumConnectorAdapter": ".remote", "KvorumL2Adapter": ".l2"}
)
