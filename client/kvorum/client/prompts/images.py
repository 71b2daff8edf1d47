"""Caches what encoders compute from images; see docs/guides/image-features.md."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import json
import os
import re
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from types import MappingProxyType
from typing import IO, Any, Final, TypeAlias, TypeVar, cast
from urllib.parse import unquote_to_bytes

from kvorum.client.config.policy import Tier
from kvorum.client.prompts.records import Id, hashed_name
from kvorum.client.prompts.store import PromptStore, Table
from kvorum.client.prompts.tensors import deserialize, serialize
from kvorum.client.prompts.users import file_value
from kvorum.core.errors import ChecksumError, InvalidArgumentError, TooLargeError, shown
from kvorum.core.validation import check_duration, check_name

T = TypeVar("T")
Image: TypeAlias = os.PathLike[str] | bytes | bytearray | memoryview | IO[bytes] | str

IMAGE_BYTES_MAX: Final = 128 << 20
"""An image file."""
VALUE_BYTES_MAX: Final = 63 << 20
"""A serialized value."""
QUOTA_BYTES: Final = 1 << 30
STRONG_QUOTA_BYTES: Final = 8 << 20
_DATA_URL: Final = re.compile(rb"\s*data:[^,]{0,256}?(;base64)?,", re.IGNORECASE)
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")
# JPEG, PNG, GIF, WebP, BMP, TIFF, HEIF and AVIF, JPEG 2000 and JPEG XL
_IMAGE_START: Final = re.compile(
    rb"\xff\xd8\xff|\x89PNG|GIF8|RIFF....WEBP|BM....\0{4}|II[*+]\0|MM\0[*+]|....(ftyp|jP  |JXL )",
    re.DOTALL,
)
_MISSING: Final = object()


@dataclass(frozen=True, slots=True)
class FeatureLevel:
    """How long, and on which tier, one kind of feature is kept.

    Attributes:
        ttl_s: time from a write until it expires.
        tier: "eventual" evicts when full. "strong" is durable, and refuses writes when full.
    """

    ttl_s: float | timedelta
    tier: Tier | str = Tier.EVENTUAL

    def __post_init__(self) -> None:
        check_duration(self.ttl_s, "ttl_s")
        if self.tier not in (Tier.EVENTUAL, Tier.STRONG):
            raise InvalidArgumentError(
                f"tier is {shown(self.tier)}", field="tier", limit="eventual or strong"
            )


DEFAULT_LEVELS: Final = MappingProxyType(
    {
        "embedding": FeatureLevel(timedelta(days=7)),
        "derived": FeatureLevel(timedelta(days=1)),
        "compliance": FeatureLevel(timedelta(days=30), Tier.STRONG),
    }
)


class ImageFeatures:
    """Values computed from images, keyed by the image's SHA-256, the encoder and a level.

    An image is a `Path`, bytes, a binary file, or a string with base64 or a `data:` URL. A string
    is never opened or downloaded. The class is thread-safe, and a cluster failure is a miss.
    A value with a `user` is separate from all others, and `delete_user` deletes it.

    Args:
        store: the connection to the cluster.
        encoder: identifies the model, its revision and the preprocessing.
        levels: replace or add to `DEFAULT_LEVELS`; a duration alone changes only the TTL.
        quota_bytes: space for eventual levels on each node, as in `NamespacePolicy`. None accepts
            any, and gives a new namespace 1 GiB.
        strong_quota_bytes: the same for strong levels. Their default of 8 MiB holds at most 60,000
            values, because all tenants share a shard's limit of 262,144.

    Raises:
        InvalidArgumentError: an argument of this or any method is malformed.
    """

    def __init__(
        self,
        store: PromptStore,
        encoder: str,
        *,
        levels: Mapping[str, FeatureLevel | float | timedelta] | None = None,
        quota_bytes: int | None = None,
        strong_quota_bytes: int | None = None,
    ) -> None:
        if not isinstance(encoder, str) or not encoder:
            raise InvalidArgumentError(
                f"encoder is {shown(encoder)}", field="encoder", limit="a non-empty string"
            )
        self._store = store
        self._encoder = encoder
        self._levels = dict(DEFAULT_LEVELS)
        for name, level in (levels or {}).items():
            tier = self._levels[name].tier if name in self._levels else Tier.EVENTUAL
            self._levels[check_name(name, "levels")] = (
                level if isinstance(level, FeatureLevel) else FeatureLevel(level, tier)
            )
        self._tables: dict[str, Table] = {
            name: store.table(
                "images-strong", quota_bytes=STRONG_QUOTA_BYTES, stated_bytes=strong_quota_bytes
            )
            if level.tier == Tier.STRONG
            else store.table(
                "images", Tier.EVENTUAL, quota_bytes=QUOTA_BYTES, stated_bytes=quota_bytes
            )
            for name, level in self._levels.items()
        }

    def get(
        self,
        image: Image,
        level: str = "embedding",
        default: Any = None,  # noqa: ANN401  # like the result
        *,
        user: Id | None = None,
    ) -> Any:  # noqa: ANN401  # whatever was stored
        """Return the stored value, or `default`."""
        return self._get(self._name(image_key(image), level, user), level, default)

    def put(
        self, image: Image, value: object, level: str = "embedding", *, user: Id | None = None
    ) -> bool:
        """Store arrays, tensors or JSON values; return False if the cluster failed or is full."""
        return self._put(self._name(image_key(image), level, user), level, value, user)

    def get_or_compute(
        self,
        image: Image,
        compute: Callable[[bytes], T],
        level: str = "embedding",
        *,
        user: Id | None = None,
    ) -> T:
        """Return the stored value, or call `compute` with the image's bytes and store that."""
        data = image_bytes(image)  # once, so that the value belongs to the bytes that were hashed
        name = self._name(image_key(data), level, user)
        if (found := self._get(name, level, _MISSING)) is not _MISSING:
            return cast("T", found)
        value = compute(data)
        with contextlib.suppress(TooLargeError):
            self._put(name, level, value, user)
        return value

    def delete(self, image: Image, level: str | None = None, *, user: Id | None = None) -> None:
        """Delete this encoder's value at one level or at all.

        Raises:
            KvorumError: the cluster failed; repeat the call.
        """
        key = image_key(image)
        for each in self._levels if level is None else [level]:
            name = self._name(key, each, user)
            self._tables[each].delete(name)

    def _name(self, key: str, level: str, user: Id | None) -> str:
        if not isinstance(level, str) or level not in self._levels:
            raise InvalidArgumentError(
                f"level is {shown(level)}", field="level", limit=", ".join(self._levels)
            )
        scope = [self._encoder, level, *([] if user is None else [hashed_name(user, "user")])]
        return f"{key}/{hashlib.sha256(json.dumps(scope).encode()).hexdigest()}"

    def _get(self, name: str, level: str, default: object) -> object:
        with self._store.best_effort():
            if found := self._tables[level].get(name):
                payload = memoryview(found.value)[4:]
                if found.value[:4] != _checksum(name, payload):
                    raise ChecksumError(f"corrupt image feature at level {level}")
                return deserialize(payload)
        return default

    def _put(self, name: str, level: str, value: object, user: Id | None) -> bool:
        payload = serialize(value)
        if len(payload) > VALUE_BYTES_MAX:
            raise TooLargeError(
                f"the value has {len(payload)} bytes",
                field="value",
                limit=f"{VALUE_BYTES_MAX} bytes",
            )
        data = _checksum(name, payload) + payload
        ttl_s = check_duration(self._levels[level].ttl_s, "ttl_s")
        with self._store.best_effort():
            if user is not None:
                file_value(self._store, hashed_name(user, "user"), self._tables[level], name, ttl_s)
            return self._tables[level].put(name, data, ttl_s=ttl_s).applied
        return False


def _checksum(name: str, payload: bytes | memoryview) -> bytes:
    return zlib.crc32(payload, zlib.crc32(name.encode())).to_bytes(4)


def image_key(image: Image) -> str:
    """Return the SHA-256 of the image's bytes in hexadecimal; raises like `image_bytes`."""
    return hashlib.sha256(image_bytes(image)).hexdigest()


def image_bytes(image: Image) -> bytes:
    """Return the bytes of an image file in any accepted form.

    Raises:
        InvalidArgumentError: the image is empty, unreadable, too large or in another form.
    """
    try:
        if isinstance(image, str):
            data = _decode(image)
        elif isinstance(image, bytes | bytearray | memoryview):
            data = bytes(image)
        elif isinstance(image, os.PathLike):
            if not Path(image).is_file():  # opening a pipe could block
                raise InvalidArgumentError(
                    f"{shown(os.fspath(image))} is not a file", field="image"
                )
            with Path(image).open("rb") as file:
                data = _read(file)
        else:
            data = _read(image)
    except (OSError, ValueError) as error:
        raise InvalidArgumentError(f"cannot read the image: {error}", field="image") from None
    _check_size(len(data))
    return data


def _check_size(size: int) -> None:
    if not 0 < size <= IMAGE_BYTES_MAX:
        raise (TooLargeError if size else InvalidArgumentError)(
            f"the image has {size} bytes", field="image", limit=f"1 to {IMAGE_BYTES_MAX} bytes"
        )


def _read(file: IO[bytes]) -> bytes:
    """Read a seekable file from its start and restore its position, or a stream to its end."""
    if not hasattr(file, "read") or not isinstance(file.read(0), bytes):
        raise InvalidArgumentError(
            f"image is {shown(file)}", field="image", limit="a Path, bytes, a binary file or base64"
        )
    position = file.tell() if hasattr(file, "seekable") and file.seekable() else None
    if position is not None:
        file.seek(0)
    data = io.BytesIO()
    while data.tell() <= IMAGE_BYTES_MAX and (chunk := file.read(1 << 20)):
        data.write(chunk)
    if position is not None:
        file.seek(position)
    return data.getvalue()


def _decode(text: str) -> bytes:
    _check_size((len(text) + 1) // 2)
    data = text.encode()
    if url := _DATA_URL.match(data):
        data = unquote_to_bytes(data[url.end() :])
        if not url[1]:
            return data
    data = data.translate(_URL_SAFE, b" \t\r\n").rstrip(b"=")
    with contextlib.suppress(ValueError):
        decoded = base64.b64decode(data + b"=" * (-len(data) % 4), validate=True)
        # "/srv/img/cat" is valid base64, but hashing it would tie features to a path.
        if url or _IMAGE_START.match(decoded):
            return decoded
    raise InvalidArgumentError(
        "the string is neither a data: URL nor base64 of a known image format",
        field="image",
        hint="pass a file as pathlib.Path; download a URL yourself and pass its bytes",
    )
