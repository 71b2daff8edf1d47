"""Finds one-sided transports by name.

A plug-in is a package with an entry point in the group `kvorum.transports` that names a callable
without arguments, which returns a `Transport`.
"""

from __future__ import annotations

from importlib import metadata
from typing import Final

from kvorum.core.errors import UnavailableError, shown
from kvorum.offload.transports.protocol import INTERFACE_VERSION, Transport

GROUP: Final = "kvorum.transports"
_BUILT_IN: Final = (
    metadata.EntryPoint("nixl", "kvorum.offload.transports.nixl:NixlTransport", GROUP),
)


def load(name: str) -> Transport:
    """Import and create a transport; anything that the plug-in raises is passed on.

    Raises:
        UnavailableError: the name is unknown or ambiguous, or the interface version differs.
    """
    known = (*_BUILT_IN, *metadata.entry_points(group=GROUP))
    found = [point for point in known if point.name == name]
    if not found:
        raise UnavailableError(
            f"unknown transport {shown(name)}",
            field="one_sided_transport",
            limit="one of " + ", ".join(sorted({point.name for point in known})),
        )
    if len(found) > 1:
        targets = ", ".join(sorted(point.value for point in found))
        raise UnavailableError(
            f"ambiguous transport {shown(name)}: registered by {targets}",
            field="one_sided_transport",
            hint="uninstall the packages that are not needed",
        )
    transport: Transport = found[0].load()()
    if transport.interface_version != INTERFACE_VERSION:
        raise UnavailableError(
            f"transport {name} has interface version {transport.interface_version}",
            field="one_sided_transport",
            limit=f"version {INTERFACE_VERSION}",
        )
    return transport
