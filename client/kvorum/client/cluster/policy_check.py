"""Compares the policy that a client has stated with that of its namespace.

A stated value applies, or the namespace does not open. There are two exceptions:

- Once the namespace was updated, a difference that affects only speed or cost is a warning. So an
  operator can tune a namespace without changing the options of every engine.
- A client that has opened the namespace follows all later updates.
"""

from __future__ import annotations

import enum
import logging
from dataclasses import fields
from typing import Final

from kvorum.client.config.policy import Locality, NamespacePolicy, Tier
from kvorum.core.config.codec_policy import codec_policy_of
from kvorum.core.errors import NamespaceConflictError
from kvorum.v1 import namespace_pb2

_LOG: Final = logging.getLogger(__name__)

_FIELD_PREFIX: Final = "policy."
_FLAGS: Final = {
    "replicas": "--replicas",
    "ttl_s": "--ttl",
    "idle_ttl_s": "--idle-ttl",
    "quota_bytes": "--quota",
    "codec": "--codec",
    "locality": "--locality",
    "host_lease_s": "--host-lease",
}
_SWITCHES: Final = {
    "adaptive_ttl": ("--fixed-ttl", "--adaptive-ttl"),
    "prefer_latency": ("--prefer-cost", "--prefer-latency"),
}


class PolicyCheck:
    """The comparison for one client, which repeats it whenever it refreshes its metadata."""

    def __init__(self, policy: NamespacePolicy) -> None:
        self._policy = policy
        self._rounded = NamespacePolicy.from_message(policy.to_message())
        self._opened: tuple[int, int] | None = None
        """The cluster's incarnation and the creation number of the namespace that has passed."""
        self._followed: NamespacePolicy | None = None
        self._warnings: list[str] = []

    def conflict(
        self, namespace: namespace_pb2.Namespace, incarnation: int
    ) -> NamespaceConflictError | None:
        """Return the error for which the client must not use a namespace, if there is one."""
        actual = NamespacePolicy.from_message(namespace.policy)
        names = self._differences(actual)
        if "tier" in names:
            return NamespaceConflictError(
                f"{namespace.name} exists with tier {actual.tier}, not {self._policy.tier}",
                field=f"{_FIELD_PREFIX}tier",
                hint="a tier cannot be changed, so name another namespace, or delete this one and "
                f"its contents: kvorum namespace delete {namespace.name}",
            )
        if self._opened == (incarnation, namespace.created):
            return None
        was_updated = namespace.revision > max(namespace.created, 1)
        if known := self._followed:  # the namespace was created again, perhaps from a backup
            names = [name for name in names if getattr(actual, name) != getattr(known, name)]
        if was_updated or known:
            names = [name for name in names if not self._affects_only_speed(name, actual)]
        if not names:
            return None
        return NamespaceConflictError(
            self._describe(namespace.name, names, actual),
            field=_FIELD_PREFIX + names[0],
            hint=f"omit {' and '.join(names)}, or change the namespace: "
            + self._command(namespace.name, names, actual),
        )

    def accept(self, namespace: namespace_pb2.Namespace, incarnation: int) -> None:
        """Record that the client uses a namespace, and warn of each remaining difference once.

        Raises:
            NamespaceConflictError: see `conflict`.
        """
        if error := self.conflict(namespace, incarnation):
            raise error
        self._opened = incarnation, namespace.created
        name, actual = namespace.name, NamespacePolicy.from_message(namespace.policy)
        self._followed = actual
        warnings = [
            f"following the namespace's policy: {self._describe(name, [one], actual)}"
            for one in self._differences(actual)
        ]
        for text in warnings:
            if text not in self._warnings:
                _LOG.warning("%s; see `kvorum namespace update`", text)
        self._warnings = warnings

    def _wanted(self, name: str) -> object:
        # A namespace has whole milliseconds.
        return getattr(self._rounded if name.endswith("_s") else self._policy, name)

    def _differences(self, actual: NamespacePolicy) -> list[str]:
        stated = [one.name for one in fields(NamespacePolicy) if one.name in self._policy.stated]
        return [
            name
            for name in stated
            if self._wanted(name) != getattr(actual, name) and not self._is_moot(name, actual)
        ]

    def _is_moot(self, name: str, actual: NamespacePolicy) -> bool:
        """Return whether a field leaves the choice to the cluster, or is met in another way."""
        policy = self._policy
        is_on_hosts = actual.locality is Locality.HOST
        match name:
            case "locality":
                return policy.locality in (None, Locality.AUTO)
            case "replicas":
                # The strong tier uses every zone. Hosts keep one copy; the field is the members'.
                return actual.tier is Tier.STRONG or policy.replicas <= int(is_on_hosts)
            case "prefer_latency":  # other localities always fetch across zones
                return actual.locality not in (Locality.LOCAL, Locality.HOST)
            case "host_lease_s":  # members need no lease to learn of a delete
                return not (policy.host_lease_s and is_on_hosts)
        return False

    def _affects_only_speed(self, name: str, actual: NamespacePolicy) -> bool:
        """Return False if a difference changes the data, its lifetime or its redundancy."""
        match name:
            case "codec":
                return not codec_policy_of(actual.codec, "policy.codec").is_lossy
            case "replicas":
                return actual.replicas > self._policy.replicas
            case "host_lease_s":
                return actual.host_lease_s < self._policy.host_lease_s
        return name in ("locality", "prefer_latency", "quota_bytes")

    def _describe(self, namespace: str, names: list[str], actual: NamespacePolicy) -> str:
        differences = (
            f"{name} {_text(getattr(actual, name))}, not {_text(self._wanted(name))}"
            for name in names
        )
        return f"{namespace} exists with {', and '.join(differences)}"

    def _command(self, namespace: str, names: list[str], actual: NamespacePolicy) -> str:
        """Return the command after which a namespace has the stated values."""
        policy = self._policy
        wanted = {name: self._wanted(name) for name in names}
        if "locality" in wanted:
            # A new locality resets these fields, or gives them their first effect.
            for name in ("replicas", "prefer_latency", "host_lease_s"):
                if name in policy.stated and getattr(policy, name):
                    wanted[name] = self._wanted(name)
            if policy.locality is not Locality.HOST:
                wanted.pop("host_lease_s", None)
            if policy.locality not in (Locality.LOCAL, Locality.HOST):
                wanted.pop("prefer_latency", None)
        elif "replicas" in wanted and actual.locality in (Locality.LOCAL, Locality.WRITER):
            wanted["locality"] = Locality.SPREAD  # those have one copy
        if actual.adaptive_ttl and not all(wanted.get(one, 1) for one in ("ttl_s", "idle_ttl_s")):
            wanted["adaptive_ttl"] = False  # it needs both
        flags = dict(_FLAGS)
        if wanted.get("locality", actual.locality) is Locality.HOST and policy.replicas > 1:
            flags["replicas"] = "--member-replicas"
        words = (
            _SWITCHES[name][bool(value)] if name in _SWITCHES else f"{flags[name]} {_text(value)}"
            for name, value in wanted.items()
        )
        return f"kvorum namespace update {namespace} {' '.join(words)}"


def is_policy_conflict(error: Exception) -> bool:
    """Return whether an error comes from `PolicyCheck`."""
    return isinstance(error, NamespaceConflictError) and error.field.startswith(_FIELD_PREFIX)


def _text(value: object) -> str:
    """Spell a value as options and flags do."""
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".") + "s" if value else "0"
    return str(value.value if isinstance(value, enum.Enum) else value).lower()
