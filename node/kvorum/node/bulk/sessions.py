"""Bulk-plane sessions, which the control process opens after authenticating a client."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import OverloadedError, UnauthenticatedError
from kvorum.placement.credentials import HOST, PEER

SESSIONS_MAX: Final = 16_384


@dataclass(slots=True)
class Session:
    """A session, checked on every request; a renewal or a revocation changes `expires_ms`.

    `zone` is the caller's zone as `caller_zone` names it.
    """

    tenant: str
    expires_ms: int
    zone: str = ""

    @property
    def is_peer(self) -> bool:
        """Whether it belongs to a member instead of a tenant."""
        return self.tenant == PEER

    @property
    def is_host(self) -> bool:
        """Whether it belongs to a host node or an edge, which may only pull blocks."""
        return self.tenant == HOST

    def check(self, now_ms: int) -> None:
        """Raise `UnauthenticatedError` if the session has expired."""
        if now_ms >= self.expires_ms:
            raise UnauthenticatedError(
                "session expired", field="session", hint="renew it with BulkService.Hello"
            )


class Sessions:
    """A node's sessions, keyed by the SHA-256 of their tokens; tokens are not stored.

    One tenant may hold at most half of `sessions_max`.
    """

    def __init__(self, now_ms: Callable[[], int], sessions_max: int = SESSIONS_MAX) -> None:
        self._now_ms = now_ms
        self._max = sessions_max
        self._tenant_max = sessions_max // 2
        self._sessions: dict[bytes, Session] = {}  # least recently renewed first
        self._of_tenant: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, digest: bytes, tenant: str, expires_ms: int, zone: str = "") -> None:
        """Open or renew the session with token hash `digest` until Unix time `expires_ms`.

        Raises:
            OverloadedError: the node or the tenant has too many sessions.
            UnauthenticatedError: the session belongs to another tenant.
        """
        session = self._sessions.get(digest)
        if session is None:
            self._drop_expired()
            self._ensure_space(tenant)
            self._sessions[digest] = Session(tenant, expires_ms, zone)
            self._of_tenant[tenant] += 1
        elif session.tenant != tenant:
            raise UnauthenticatedError("session belongs to another tenant", field="session")
        else:
            session.expires_ms = expires_ms
            self._sessions[digest] = self._sessions.pop(digest)

    def find(self, token: bytes) -> Session | None:
        """Return a token's live session, or None. Hashing first prevents timing attacks."""
        session = self._sessions.get(hashlib.sha256(token).digest())
        return None if session is None or self._now_ms() >= session.expires_ms else session

    def _drop_expired(self) -> None:
        """Drop the leading expired sessions, so that clients that have left take no memory."""
        now_ms = self._now_ms()
        while self._sessions:
            digest, oldest = next(iter(self._sessions.items()))
            if now_ms < oldest.expires_ms:
                return
            self._forget(digest)

    def _ensure_space(self, tenant: str) -> None:
        """Drop expired sessions if at a limit, and raise if that is not enough."""
        if self._of_tenant[tenant] >= self._tenant_max or len(self._sessions) >= self._max:
            now_ms = self._now_ms()
            ended = [d for d, s in self._sessions.items() if now_ms >= s.expires_ms]
            for digest in ended:
                self._forget(digest)
        for held, limit in (
            (self._of_tenant[tenant], self._tenant_max),
            (len(self._sessions), self._max),
        ):
            if held >= limit:
                raise OverloadedError(
                    f"too many sessions: {held}",
                    field="bulk.sessions_max",
                    limit=f"{self._max} sessions, {self._tenant_max} per tenant",
                )

    def _forget(self, digest: bytes) -> None:
        self._of_tenant[self._sessions.pop(digest).tenant] -= 1
