"""Settings and fixed limits of the etcd backend."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from kvorum.consensus.validation import check_settings, is_loopback
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import split_address
from kvorum.system.tls_files import TlsFiles

FORMAT_VERSION: Final = 1
"""Version of the value encoding."""

BATCH_COMMANDS_MAX: Final = 120
"""Commands per transaction. etcd allows 128 operations by default."""
BATCH_BYTES_MAX: Final = 1 << 20
"""Command bytes per transaction. etcd allows requests of 1.5 MiB by default."""
COMMAND_BYTES_LIMIT: Final = 1 << 20
PAGE_BYTES_MAX: Final = 32 << 20
"""Entry bytes per read while a replica catches up."""
APPLY_ENTRIES_MAX: Final = 256
"""Entries applied before yielding to the event loop."""
DELETE_ENTRIES_MAX: Final = 1_000
"""Entries deleted per compaction request."""
VOTERS_MAX: Final = 7
ENDPOINTS_MAX: Final = 16

_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,128}")
_NAME_LIMIT: Final = "1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'"
_LEASE_MIN_S: Final = 2
"""etcd's minimum lease TTL with its default election timeout."""


@dataclass(frozen=True, slots=True)
class EtcdTls:
    """TLS credentials for etcd, in PEM.

    Attributes:
        authority: the CA certificates.
        chain, key: the client certificate and key; both empty if etcd does not require them.
    """

    authority: bytes
    chain: bytes = b""
    key: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class EtcdSettings:
    """Settings of one replica, its group and its etcd cluster.

    Attributes:
        cluster: the cluster's name; keys of another cluster are rejected.
        group: the group's name.
        node: this replica's name; one of `voters`.
        voters: names of all replicas of the group.
        endpoints: host:port addresses of one etcd cluster, tried in order.
        prefix: prefix of all keys, as a path without a leading or trailing slash.
        tls: certificates, or files that are reloaded; None only if all endpoints are loopback.
        username, password: for etcd authentication; empty for none.
        lease_s: lease TTL in whole seconds, after which an unresponsive leader is replaced.
        call_s: timeout for one etcd call, after which its outcome is unknown.
        silence_s: time without a response after which a watch is restarted.
        backoff_min_s, backoff_max_s: range of the delay between retries.
        command_bytes_max: maximum size of one command.
        proposals_max, proposals_bytes_max: maximum number and total size of pending proposals.
        reads_max: maximum number of pending read barriers.
        snapshot_entries: log growth, in entries, that triggers a snapshot.
        keep_entries: entries before a snapshot that are kept for slightly lagging replicas.
        snapshot_bytes_max: maximum size of one snapshot. etcd holds two, plus one being written.
    """

    cluster: str
    group: str
    node: str
    voters: tuple[str, ...]
    endpoints: tuple[str, ...]
    prefix: str = "kvorum"
    tls: EtcdTls | TlsFiles | None = None
    username: str = ""
    password: str = field(default="", repr=False)
    lease_s: int = 3
    call_s: float = 2.0
    silence_s: float = 3.0
    backoff_min_s: float = 0.02
    backoff_max_s: float = 1.0
    command_bytes_max: int = 256 << 10
    proposals_max: int = 4_096
    proposals_bytes_max: int = 64 << 20
    reads_max: int = 16_384
    snapshot_entries: int = 10_000
    keep_entries: int = 1_000
    snapshot_bytes_max: int = 256 << 20

    @property
    def peers(self) -> tuple[str, ...]:
        """The other voters, sorted."""
        return tuple(sorted(set(self.voters) - {self.node}))

    def validate(self) -> None:
        """Check each setting and the constraints between settings.

        Raises:
            InvalidArgumentError: a setting is invalid; the error names it and its limit.
        """
        check_settings((*self._group_rules(), *self._etcd_rules(), *self._bounds()))

    def _group_rules(self) -> tuple[tuple[str, bool, str], ...]:
        return (
            ("cluster", _is_name(self.cluster), _NAME_LIMIT),
            ("group", _is_name(self.group), _NAME_LIMIT),
            ("voters", all(map(_is_name, self.voters)), _NAME_LIMIT),
            ("voters", len(set(self.voters)) == len(self.voters), "distinct names"),
            ("voters", 0 < len(self.voters) <= VOTERS_MAX, f"1 to {VOTERS_MAX}"),
            ("node", self.node in self.voters, "one of voters"),
        )

    def _etcd_rules(self) -> tuple[tuple[str, bool, str], ...]:
        return (
            ("endpoints", 0 < len(self.endpoints) <= ENDPOINTS_MAX, f"1 to {ENDPOINTS_MAX}"),
            ("endpoints", all(map(_is_address, self.endpoints)), "host:port"),
            (
                "endpoints",
                self.tls is not None or all(map(is_loopback, self.endpoints)),
                "loopback addresses, or TLS",
            ),
            ("prefix", all(map(_is_name, self.prefix.split("/"))), f"names ({_NAME_LIMIT}) and /"),
            (
                "tls.key",
                not isinstance(self.tls, EtcdTls) or bool(self.tls.key) == bool(self.tls.chain),
                "a key and a chain, or neither",
            ),
            ("password", bool(self.username) == bool(self.password), "with a username, or neither"),
            ("lease_s", _LEASE_MIN_S <= self.lease_s <= 60, f"{_LEASE_MIN_S} to 60 s"),
            ("call_s", 0 < self.call_s <= 10, "above 0, up to 10 s"),
            ("silence_s", 0 < self.silence_s <= 60, "above 0, up to 60 s"),
            (
                "backoff_max_s",
                0 < self.backoff_min_s <= self.backoff_max_s <= 10,
                "backoff_min_s to 10 s",
            ),
        )

    def _bounds(self) -> tuple[tuple[str, bool, str], ...]:
        return (
            (
                "command_bytes_max",
                0 < self.command_bytes_max <= COMMAND_BYTES_LIMIT,
                f"1 to {COMMAND_BYTES_LIMIT} bytes",
            ),
            ("proposals_max", self.proposals_max > 0, "above 0"),
            (
                "proposals_bytes_max",
                self.proposals_bytes_max >= self.command_bytes_max,
                "at least command_bytes_max",
            ),
            ("reads_max", self.reads_max > 0, "above 0"),
            ("snapshot_entries", self.snapshot_entries > 1, "above 1"),
            ("keep_entries", self.keep_entries >= 0, "0 or more"),
            ("snapshot_bytes_max", self.snapshot_bytes_max > 0, "above 0"),
        )


def _is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def _is_address(endpoint: str) -> bool:
    try:
        split_address(endpoint)
    except InvalidArgumentError:
        return False
    return True
