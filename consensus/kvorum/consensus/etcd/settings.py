"""Settings and fixed limits of the etcd backend."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from kvorum.consensus.settings import GroupSettings
from kvorum.consensus.validation import is_loopback
from kvorum.core.config.settings import DURATION, INTEGER, SIZE, require, setting
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import split_address
from kvorum.system.tls_files import TlsFiles, TlsMaterial

FORMAT_VERSION: Final = 1
"""Version of the value encoding."""

BATCH_COMMANDS_MAX: Final = 120
"""Commands per transaction. etcd allows 128 operations by default."""
BATCH_BYTES_MAX: Final = 1 << 20
"""Command bytes per transaction. etcd allows requests of 1.5 MiB by default."""
PAGE_BYTES_MAX: Final = 32 << 20
"""Entry bytes per read while a replica catches up."""
DELETE_ENTRIES_MAX: Final = 1_000
"""Entries deleted per compaction request."""
ENDPOINTS_MAX: Final = 16

_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,128}")
_NAME_LIMIT: Final = "1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'"
_LEASE_MIN_S: Final = 2
"""etcd's minimum lease TTL with its default election timeout."""


@dataclass(frozen=True, slots=True)
class EtcdSettings(GroupSettings):
    """Settings of one replica, its group and its etcd cluster.

    Attributes:
        endpoints: host:port addresses of one etcd cluster, tried in order.
        prefix: prefix of all keys, as a path without a leading or trailing slash.
        tls: certificates, or files that are reloaded; None only if all endpoints are loopback.
        username, password: for etcd authentication; empty for none.
        lease_s: lease TTL in whole seconds, after which an unresponsive leader is replaced.
        call_s: timeout for one etcd call, after which its outcome is unknown.
        silence_s: time without a response after which a watch is restarted.
        backoff_min_s, backoff_max_s: range of the delay between retries.
        snapshot_entries: log growth, in entries, that triggers a snapshot.
        keep_entries: entries before a snapshot that are kept for slightly lagging replicas.
        snapshot_bytes_max: maximum size of one snapshot. etcd holds two, plus one being written.
    """

    endpoints: tuple[str, ...]
    prefix: str = "kvorum"
    tls: TlsMaterial | TlsFiles | None = None
    username: str = ""
    password: str = field(default="", repr=False)
    lease_s: int = setting(3, DURATION, _LEASE_MIN_S, 60)
    call_s: float = setting(2.0, DURATION, above=0, high=10)
    silence_s: float = setting(3.0, DURATION, above=0, high=60)
    backoff_min_s: float = 0.02
    backoff_max_s: float = setting(1.0, DURATION, high=10)
    snapshot_entries: int = setting(10_000, INTEGER, 2)
    keep_entries: int = setting(1_000, INTEGER, 0)
    snapshot_bytes_max: int = setting(256 << 20, SIZE, above=0)

    def validate(self) -> None:
        """Check each setting and the constraints between settings.

        Raises:
            InvalidArgumentError: a setting is invalid; the error names it and its limit.
        """
        self._check_group(_NAME, _NAME_LIMIT)
        is_range = 0 < self.backoff_min_s <= self.backoff_max_s
        require(self, "consensus.backoff_max_s", is_range, "at least backoff_min_s, itself above 0")
        self._check_connection()

    def _check_connection(self) -> None:
        has_endpoints = 0 < len(self.endpoints) <= ENDPOINTS_MAX
        require(self, "consensus.endpoints", has_endpoints, f"1 to {ENDPOINTS_MAX}")
        for endpoint in self.endpoints:
            split_address(endpoint, "consensus.endpoints")
        is_private = self.tls is not None or all(map(is_loopback, self.endpoints))
        require(self, "consensus.endpoints", is_private, "loopback addresses, or TLS")
        is_path = all(map(_NAME.fullmatch, self.prefix.split("/")))
        require(self, "consensus.prefix", is_path, f"names ({_NAME_LIMIT}) and /")
        # Not `require`, whose error would show these secrets.
        if isinstance(self.tls, TlsMaterial) and bool(self.tls.key) != bool(self.tls.cert):
            raise InvalidArgumentError(
                "invalid tls.key", field="consensus.tls.key", limit="a key and a chain, or neither"
            )
        if bool(self.username) != bool(self.password):
            raise InvalidArgumentError(
                "invalid password", field="consensus.password", limit="with a username, or neither"
            )
