"""Stores credentials as cluster policies."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from kvorum.consensus.machines.control.commands import set_policy
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.placement.credentials import HOST, Credential

PREFIX: Final = "credential/"
_HOST_POLICY: Final = "host-credential"
"""The policy of `HOST`, which is stored outside `PREFIX`."""


def is_credential(policy: bytes) -> bool:
    """Return whether the policy with this name holds a credential."""
    return policy.startswith(PREFIX.encode()) or policy == _HOST_POLICY.encode()


def policy_name(principal: str) -> str:
    """Return the name of a principal's policy. It is hashed to fit the limit on names."""
    if principal == HOST:
        return _HOST_POLICY
    return PREFIX + hashlib.sha256(principal.encode()).hexdigest()


def set_credential(credential: Credential, if_revision: int, *, in_file: bool) -> bytes:
    """Return the body of a `SET_POLICY`.

    A removed tenant leaves an entry only if the cluster file lists it (`in_file`).
    """
    value = msgspec.json.encode(credential) if credential.tokens or in_file else b""
    return set_policy(policy_name(credential.principal), value, if_revision)


def decode_credential(value: bytes) -> Credential:
    """Decode a policy's value, or raise `MalformedError`."""
    try:
        return msgspec.json.decode(value, type=Credential)
    except msgspec.MsgspecError as error:
        raise MalformedError(f"invalid credential: {error}") from error
