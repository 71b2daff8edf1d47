"""Persists the namespace records of a node with a cold tier, including tombstones.

After a restart the node can then restore cold blocks without its peers, and never restores those of
a deleted namespace.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.core.errors import InternalError
from kvorum.node.engine.events import NamespaceRecord
from kvorum.node.ipc.codec import Codec
from kvorum.node.storage.files import read_checksummed, write_checksummed
from kvorum.node.tiers.errors import disk_error

_LOG: Final = logging.getLogger(__name__)
_MAGIC: Final = b"KVN1"
_CODEC: Final = Codec(tuple[NamespaceRecord, ...])


class NamespaceFile:
    """A checksummed file in the cold tier's directory, replaced on every change."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "namespaces"
        self._saved: tuple[NamespaceRecord, ...] = ()

    def read(self) -> tuple[NamespaceRecord, ...]:
        """Return the saved records; none if the file is missing or corrupt."""
        try:
            body = read_checksummed(self._path, _MAGIC)
            if body is None:
                return ()
            records: tuple[NamespaceRecord, ...] = _CODEC.decode(body)
        except (OSError, InternalError) as error:
            _LOG.warning("cannot read saved namespaces: %s", error)
            return ()
        self._saved = records
        return records

    def write(self, records: Sequence[NamespaceRecord]) -> None:
        """Durably replace the file if the records changed. Blocks; may raise `ColdStoreError`."""
        wanted = tuple(records)
        if wanted == self._saved:
            return
        try:
            write_checksummed(self._path, _MAGIC, _CODEC.encode(wanted))
        except OSError as error:
            raise disk_error(error, "save the namespaces") from error
        self._saved = wanted
