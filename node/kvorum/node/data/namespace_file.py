"""NamespaceFile: the namespaces that a node with a cold tier knows, deleted ones included.

Cold blocks come back after a restart if the namespace that they are of still is the one that was
created then. A node that remembers its namespaces can tell without its peers, and one that
remembers what was deleted takes no block of it back, even if all others forgot.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.core.errors import InternalError
from kvorum.node.engine.events import NamespaceRecord
from kvorum.node.ipc.codec import Shape
from kvorum.node.storage.files import read_checksummed, write_checksummed
from kvorum.node.tiers.errors import disk_error

_LOG: Final = logging.getLogger(__name__)
_MAGIC: Final = b"KVN1"
_SHAPE: Final = Shape(tuple[NamespaceRecord, ...])


class NamespaceFile:
    """A file in the folder of the cold tier. All of it is replaced at every change.

    Args:
        folder: of the cold tier.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "namespaces"
        self._saved: tuple[NamespaceRecord, ...] = ()

    def read(self) -> tuple[NamespaceRecord, ...]:
        """Return what the process before knew; nothing if there is no file or it is damaged."""
        try:
            body = read_checksummed(self._path, _MAGIC)
            if body is None:
                return ()
            records: tuple[NamespaceRecord, ...] = _SHAPE.decode(body)
        except (OSError, InternalError) as error:
            _LOG.warning("namespaces are not known again: %s", error)
            return ()
        self._saved = records
        return records

    def write(self, records: Sequence[NamespaceRecord]) -> None:
        """Replace the file durably, unless it says the same already. Blocks.

        Raises:
            ColdStoreError: the disk refuses.
        """
        wanted = tuple(records)
        if wanted == self._saved:
            return
        try:
            write_checksummed(self._path, _MAGIC, _SHAPE.encode(wanted))
        except OSError as error:
            raise disk_error(error, "write the namespaces") from error
        self._saved = wanted
