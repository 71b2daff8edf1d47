"""A member's record of the leases that it has granted to hosts; see docs/design/hosts.md.

A host that is cut off keeps the leases of its last renewal, even if a namespace has since been
deleted or given a shorter one. So the control state alone cannot say when it stops serving.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple, TypeAlias

from kvorum.core import limits

Leases: TypeAlias = Mapping[tuple[str, str], float]
"""In seconds, by tenant and namespace. A namespace that is absent has the default lease."""


class Scope(NamedTuple):
    """The namespaces that a removal concerns. An empty field matches all."""

    tenant: str = ""
    namespace: str = ""

    def longest_s(self, leases: Leases) -> float:
        """Return the longest lease among them."""
        matching = (
            lease_s
            for (tenant, namespace), lease_s in leases.items()
            if self.tenant in ("", tenant) and self.namespace in ("", namespace)
        )
        return max(matching, default=limits.HOST_LEASE_S_DEFAULT)


class _Grant(NamedTuple):
    """A host's last renewal, with the longest leases that it may be using."""

    incarnation: int
    renewed_s: float
    leases: Leases


class Grants:
    """The leases that one run of a member has granted, on its monotonic clock.

    Attributes:
        initial_leases: those of the control state when this run had caught up; None until then.
    """

    def __init__(self, started_s: float) -> None:
        self.initial_leases: Leases | None = None
        self._started_s = started_s
        self._grants: dict[str, _Grant] = {}

    def renew(
        self, name: str, incarnation: int, leases: Leases, now_s: float, *, is_current: bool
    ) -> None:
        """Record a renewal. `is_current` says that the host has already applied `leases`."""
        if not is_current:  # the response may be lost, and then the earlier leases go on
            earlier = self._grants[name].leases if name in self._grants else self.initial_leases
            leases = _longest(leases, earlier or {})
        self._grants[name] = _Grant(incarnation, now_s, leases)

    def end(self, name: str, incarnation: int) -> None:
        """Record that a run of a host has ended its lease for good."""
        self._grants[name] = _Grant(incarnation, -math.inf, {})

    def keep(self, names: Collection[str]) -> None:
        """Forget all other hosts."""
        self._grants = {name: one for name, one in self._grants.items() if name in names}

    def left_s(self, name: str, scope: Scope, now_s: float) -> float:
        """Return for how long a host may still serve under a lease from this member."""
        if name in self._grants:
            _, renewed_s, leases = self._grants[name]
        elif self.initial_leases is not None:  # an earlier run may have renewed it until its end
            renewed_s, leases = self._started_s, self.initial_leases
        else:
            return limits.HOST_LEASE_S_MAX
        return max(renewed_s + scope.longest_s(leases) - now_s, 0.0)

    def left_elsewhere_s(self, name: str, incarnation: int, scope: Scope) -> float:
        """Like `left_s`, for a member that cannot be asked, and may have renewed it just now."""
        grant = self._grants.get(name)
        if grant is None or grant.incarnation != incarnation:
            return limits.HOST_LEASE_S_MAX
        if grant.renewed_s == -math.inf:
            return 0.0
        return scope.longest_s(grant.leases)


def _longest(current: Leases, earlier: Leases) -> Leases:
    if earlier is current:
        return current
    longer = {key: lease_s for key, lease_s in earlier.items() if lease_s > current.get(key, 0.0)}
    return {**current, **longer} if longer else current
