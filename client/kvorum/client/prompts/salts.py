"""The tags that a cache salt may have when it reaches an engine, and the name it is erased by."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from kvorum.core.errors import InvalidArgumentError

_DYNAMO_TAG: Final = b"dynamo-cache-salt:"
"""Dynamo's worker puts this before the salt that a caller has sent."""
_DYNAMO_TAGS: Final = re.compile(b"^(?:%b)+" % _DYNAMO_TAG)
"""A caller's own salt may start with the tag too."""
_UNSAVED_TAG: Final = b"kvorum-unsaved:"


def salt_name(salt: object) -> str:
    """Return a name for a cache salt from which neither it nor any block key follows.

    It is the same with and without Dynamo's tag.

    Raises:
        InvalidArgumentError: the salt is empty, or neither text nor bytes.
    """
    return _name(_plain(salt))


def recorded_salt_names(salt: object) -> list[str]:
    """Return every name that the index may have for a salt; raises like `salt_name`.

    Engines of 0.8.0 name a salt with its tags, and also save under an `unsaved_salt`.
    """
    given = _encoded(salt)
    salts = [_plain(salt), given, unsaved_salt(salt).encode()]
    salts += [_DYNAMO_TAG + untagged for untagged in salts]
    return list(dict.fromkeys(map(_name, salts)))


def unsaved_salt(salt: object) -> str:
    """Return a salt under which engines save nothing; raises like `salt_name`, except for None.

    It separates the same callers as `salt`, which it hashes because vLLM limits a salt's length.
    """
    if isinstance(salt, str) and is_unsaved(salt):
        return salt
    data = b"" if salt is None else _encoded(salt)
    return _UNSAVED_TAG.decode() + hashlib.sha256(_UNSAVED_TAG + data).hexdigest()


def is_unsaved(salt: object) -> bool:
    """Return whether a request's salt, of any type, forbids saving its KV."""
    return isinstance(salt, str) and bool(salt) and _plain(salt).startswith(_UNSAVED_TAG)


def _encoded(salt: object) -> bytes:
    data = salt.encode(errors="surrogatepass") if isinstance(salt, str) else salt
    if not isinstance(data, bytes) or not data:
        raise InvalidArgumentError(
            "the cache salt is empty or has the wrong type", field="salt", limit="text or bytes"
        )
    return data


def _plain(salt: object) -> bytes:
    return _DYNAMO_TAGS.sub(b"", _encoded(salt))


def _name(data: bytes) -> str:
    return hashlib.sha256(b"kvorum.salt-name.v1\0" + data).hexdigest()[:32]
