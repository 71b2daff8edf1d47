"""The running engines whose token this member refuses."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from kvorum.core import limits
from kvorum.core.errors import PermissionDeniedError, UnauthenticatedError
from kvorum.node.member.groups.groups import Groups
from kvorum.node.runtime.clock import Clock


class EngineRefusals:
    """A refused caller has no tenant, so only an engine that has reported before is recorded."""

    def __init__(self, groups: Groups, clock: Clock) -> None:
        self._groups = groups
        self._clock = clock
        self._refused_ms: dict[tuple[str, int], int] = {}  # least recent first

    def latest_ms(self, namespace: str, engine: int) -> int:
        """Return the Unix time of an engine's refusal; 0 if its last call was accepted."""
        return self._refused_ms.get((namespace, engine), 0)

    @contextlib.contextmanager
    def observing(self, namespace: str, engine: int) -> Iterator[None]:
        """Record the outcome of authenticating a call that names an engine."""
        self._refused_ms.pop((namespace, engine), None)
        try:
            yield
        except (UnauthenticatedError, PermissionDeniedError):
            if self._is_known(namespace, engine):
                self._refused_ms[namespace, engine] = self._clock.unix_ms()
                if len(self._refused_ms) > limits.AUDIT_ENGINES_MAX:
                    del self._refused_ms[next(iter(self._refused_ms))]
            raise

    def _is_known(self, namespace: str, engine: int) -> bool:
        control = self._groups.control
        tenants = () if control is None else control.machine.audit.tenants.values()
        return any(
            namespace in audits and engine in audits[namespace].engines for audits in tenants
        )
