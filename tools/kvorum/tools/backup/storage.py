"""Where a backup's files are kept: a local directory or an object store."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import unquote, urlsplit

from kvorum.core.errors import install_hint
from kvorum.system.files import sync_path
from kvorum.system.paths import exists
from kvorum.tools.errors import FileError, UsageError, file_errors

_SCHEMES: Final = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss")
_FIELD: Final = "LOCATION"


class OccupiedError(FileError):
    """The location has files already, or another backup is being written to it."""

    def __init__(self) -> None:
        super().__init__(
            "the location is not empty", field=_FIELD, hint="use a new one for each backup"
        )


class Storage(Protocol):
    """A flat set of files. Methods block, and raise `FileError` on failure."""

    def is_empty(self) -> bool:
        """Return whether there are no files."""

    def write(self, name: str, data: bytes) -> None:
        """Create a file durably, or raise `OccupiedError` if it exists: two backups never mix."""

    def read(self, name: str, size_bytes_max: int) -> bytes | None:
        """Return at most `size_bytes_max` bytes of a file, or None if it does not exist."""

    def folders(self) -> list[str]:
        """Return the names of the subdirectories."""

    def delete(self, names: Sequence[str]) -> None:
        """Delete those of the files that exist, in order, and the directory if that empties it."""


def open_storage(location: str) -> Storage:
    """Return the storage for a path or URL.

    Raises:
        UsageError: the URL is invalid or unsupported, or its library is not installed.
    """
    scheme, is_url, _ = location.partition("://")
    if not is_url:
        return Directory(Path(location))
    if scheme == "file":
        return Directory(Path(unquote(urlsplit(location).path)))
    if scheme not in _SCHEMES:
        known = ", ".join(f"{one}://" for one in _SCHEMES)
        raise UsageError("unsupported URL scheme", field=_FIELD, limit=f"a directory, or {known}")
    try:
        return Bucket(location)
    except ImportError as error:
        raise UsageError(
            f"{error.name} is not installed", field=_FIELD, hint=install_hint("object-store")
        ) from error


class Directory:
    """A `Storage` whose files only their owner can read."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def is_empty(self) -> bool:
        """See `Storage`."""
        with self._errors("list"):
            return not exists(self._path) or not any(self._path.iterdir())

    def write(self, name: str, data: bytes) -> None:
        """See `Storage`."""
        with self._errors(f"write {name} in"):
            if not self._path.exists():
                self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
                sync_path(self._path.parent)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            try:
                descriptor = os.open(self._path / name, flags, 0o600)
            except FileExistsError:
                raise OccupiedError from None
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            sync_path(self._path / name)
            sync_path(self._path)

    def read(self, name: str, size_bytes_max: int) -> bytes | None:
        """See `Storage`."""
        path = self._path / name
        with self._errors(f"read {name} in"):
            if not exists(path) or not path.is_file():
                return None
            with path.open("rb") as file:
                return file.read(min(size_bytes_max, path.stat().st_size))

    def folders(self) -> list[str]:
        """See `Storage`."""
        with self._errors("list"):
            return [path.name for path in self._path.glob("*/")]

    def delete(self, names: Sequence[str]) -> None:
        """See `Storage`. A link is left alone, because it leads to a copy that a user keeps."""
        with self._errors("delete"):
            if self._path.is_symlink():
                return
            for name in names:
                (self._path / name).unlink(missing_ok=True)
            if self._path.exists() and self.is_empty():
                self._path.rmdir()

    def _errors(self, action: str) -> AbstractContextManager[None]:
        return file_errors(action, _FIELD, self._path)


class Bucket:
    """A `Storage` under a prefix of an object store, with credentials from the environment."""

    def __init__(self, url: str) -> None:
        from obstore.store import from_url  # noqa: PLC0415  # an optional extra

        with self._errors("open"):
            self._store = from_url(url)

    def is_empty(self) -> bool:
        """See `Storage`."""
        with self._errors("list"):
            return not next(iter(self._store.list(chunk_size=1)), None)

    def write(self, name: str, data: bytes) -> None:
        """See `Storage`. One request, so that an interruption leaves no multipart upload."""
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415  # an optional extra

        with self._errors(f"write {name} to"):
            try:
                self._store.put(name, data, mode="create", use_multipart=False)
            except AlreadyExistsError:
                raise OccupiedError from None

    def read(self, name: str, size_bytes_max: int) -> bytes | None:
        """See `Storage`."""
        with self._errors(f"read {name} from"):
            try:
                size = min(self._store.head(name)["size"], size_bytes_max)
            except FileNotFoundError:
                return None
            return bytes(self._store.get_range(name, start=0, end=size)) if size else b""

    def folders(self) -> list[str]:
        """See `Storage`."""
        with self._errors("list"):
            prefixes = self._store.list_with_delimiter()["common_prefixes"]
        return [prefix.strip("/").rpartition("/")[2] for prefix in prefixes]

    def delete(self, names: Sequence[str]) -> None:
        """See `Storage`."""
        with self._errors("delete from"):
            for name in names:
                with suppress(FileNotFoundError):
                    self._store.delete(name)

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        from obstore.exceptions import BaseError  # noqa: PLC0415  # an optional extra

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            reason = str(error).partition("\n")[0][:500]
            raise FileError(f"cannot {action} the object store: {reason}", field=_FIELD) from error
