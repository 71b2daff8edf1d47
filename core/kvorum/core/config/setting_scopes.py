"""The roles and localities that each setting of a node, a client and a namespace applies to.

The reference, the commands' help and the warnings about ignored settings all come from `SCOPES`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

ROLES: Final = ("member", "host", "edge")
LOCALITIES: Final = ("spread", "local", "writer", "host")


@dataclass(frozen=True, slots=True)
class Scope:
    """Where a setting has its documented effect.

    Attributes:
        roles: the nodes that use it.
        localities: the namespaces that it applies to.
        on_hosts: what a namespace with the locality "host" gets instead.
        rejected_by: the nodes that do not start with it. Others only warn, as released.
    """

    roles: tuple[str, ...] = ROLES
    localities: tuple[str, ...] = LOCALITIES
    on_hosts: str = ""
    rejected_by: tuple[str, ...] = ()


def _by_name(*rows: tuple[Scope, str]) -> dict[str, Scope]:
    return {name: scope for scope, names in rows for name in names.split()}


_MEMBERS: Final = ("member",)
_NOT_EDGES: Final = ("member", "host")
_SPREAD: Final = ("spread",)
_ON_MEMBERS: Final = ("spread", "local", "writer")
_ONLY_PINS: Final = "it covers only pins and stores that were sent to members"

SCOPES: Final[Mapping[str, Mapping[str, Scope]]] = {
    "NodeConfig": _by_name(
        (
            Scope(),
            """name join zone address peer_token_file state_dir listen http_listen
            metrics_token_file log_format memory memory_limit part_max index_max eviction bulk
            bulk_port unix_dir share_arena_across_tenants staging_max io_threads poll_s offload
            tls_cert tls_key tls_ca concurrent_calls_max concurrent_gets_max call_s_max
            scrub_max one_sided_transport allow_users""",
        ),
        (Scope(("host", "edge")), "host_token_file"),
        (Scope(("host",)), "writable_arena"),
        (
            Scope(_NOT_EDGES),
            """pinned_max compact_raw cold_max cold_daily_max discard_drives concurrent_puts_max
            drain_s""",
        ),
        (Scope(_NOT_EDGES, rejected_by=("edge",)), "cold_dir"),
        (Scope(_MEMBERS, rejected_by=("host", "edge")), "shard"),
        (
            Scope(_MEMBERS),
            """rejoin auto_readmit discard_retired_state consensus etcd_endpoints etcd_prefix
            etcd_ca etcd_cert etcd_key etcd_username etcd_password_file payload_max resp_port
            resp_connections_max heartbeat_s down_after_s cross_zone_price""",
        ),
        (Scope(_MEMBERS, ("host",)), "directory_max auto_host_lease_s"),
        (Scope(_MEMBERS, _ON_MEMBERS, _ONLY_PINS, rejected_by=("host",)), "cold_store"),
        (
            Scope(_MEMBERS, _ON_MEMBERS, _ONLY_PINS),
            "pipe_bytes_max pipe_entries_max window pipe_compression repair_s repair_max",
        ),
        (Scope(_MEMBERS, _SPREAD, _ONLY_PINS), "heal_after_s spread_max"),
        (Scope(_MEMBERS, _SPREAD), "auto_replicas"),
    ),
    "NamespacePolicy": _by_name(
        (Scope(), "ttl_s idle_ttl_s quota_bytes codec adaptive_ttl tier locality"),
        (
            Scope(localities=_SPREAD, on_hosts=f"{_ONLY_PINS}, and other KV has one copy"),
            "replicas",
        ),
        (Scope(localities=("local", "host")), "prefer_latency"),
        (Scope(localities=("host",)), "host_lease_s"),
    ),
    "ClientSettings": _by_name(
        (
            Scope(),
            """lookup_budget_s strong_budget_s fetch_deadline_s store_deadline_s call_deadline_s
            connect_wait_s stall_s attempts_max hedge_max_s retry_budget retry_burst
            breaker_failures breaker_timeouts breaker_open_s breaker_open_max_s probe_timeout_s
            backoff_min_s backoff_max_s channels_per_node transport bulk_channels_per_node poll_s
            put_batch_bytes codec_threads offload calibration history report_usage element_type""",
        ),
        (
            Scope(localities=_ON_MEMBERS),
            """filter_age_s hedge_quantile hedge_lookup_s hedge_fetch_s hedge_min_s hedge_budget
            hedge_burst""",
        ),
        (
            Scope(
                localities=_ON_MEMBERS,
                on_hosts="only a client on another machine than its host node uses it",
            ),
            "one_sided_transport",
        ),
        (Scope(localities=("host",)), "host"),
    ),
}
"""By class and setting. A test requires an entry for every field of these classes."""

NODE_SCOPES: Final = SCOPES["NodeConfig"]


def changed_settings(settings: DataclassInstance) -> Iterator[tuple[str, Scope]]:
    """Yield the name and scope of each setting that differs from its default."""
    defaults = {field.name: field.default for field in fields(settings)}
    for cls in type(settings).__mro__:  # a program may pass a subclass
        for name, scope in SCOPES.get(cls.__name__, {}).items():
            if getattr(settings, name) != defaults[name]:
                yield name, scope


def role_warnings(config: DataclassInstance, role: str) -> Iterator[str]:
    """Yield a warning for each changed setting that a node of this role ignores."""
    for name, scope in changed_settings(config):
        if role not in scope.roles:
            users = " and ".join(f"{one}s" for one in scope.roles)
            yield f"setting {name} is ignored on this {role}: it applies to {users}"
    if role == "host":  # it serves no other locality
        yield from locality_warnings(config, "host", role)


def locality_warnings(settings: DataclassInstance, locality: str, role: str = "") -> Iterator[str]:
    """Yield a warning for each changed setting that does not apply to a locality.

    With a `role`, it skips the settings that such a node ignores altogether.
    """
    for name, scope in changed_settings(settings):
        if locality in scope.localities or (role and role not in scope.roles):
            continue
        detail = f"it applies to {', '.join(scope.localities)}"
        if locality == "host" and scope.on_hosts:
            detail = scope.on_hosts
        yield f"setting {name} does not apply to KV with the locality {locality}: {detail}"
