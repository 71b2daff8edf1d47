"""`kvorum namespace`: list, show, change, invalidate and delete namespaces."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Final, TypeAlias

import click

from kvorum.cli.commands.status.models import models_of, use_cells
from kvorum.cli.commands.status.tenants import namespace_totals
from kvorum.cli.groups import Group
from kvorum.cli.options import acting_options, tenant_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import SIZE, duration
from kvorum.client import AsyncAdmin, Consistency, Locality, NamespaceInfo, NamespacePolicy, Tier
from kvorum.core.config.codec_policy import CodecPolicy, codec_policy_of
from kvorum.core.config.setting_scopes import SCOPES
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.limits import (
    HOST_LEASE_S_DEFAULT,
    HOST_LEASE_S_MAX,
    REPLICAS_DEFAULT,
    REPLICAS_MAX,
)
from kvorum.tools.connection import ConnectionOptions, resolve_namespace, run_admin
from kvorum.tools.errors import NotFoundError, UsageError
from kvorum.tools.removals import confirm_removal, stopped_text
from kvorum.tools.text import Table, format_size

_SHARE_REPLICAS: Final = {Locality.SPREAD, Locality.WRITER}

_Used: TypeAlias = tuple[NamespaceInfo, dict[str, Any]]
"""A namespace, and the further JSON keys of its use."""


@click.group("namespace", cls=Group)
def command() -> None:
    """List, show, change, invalidate and delete the tenant's namespaces.

    A NAME may also be the name under which vLLM serves a model, if only one namespace has it.
    """


@command.command("list")
@tenant_options
def list_all(*, tenant: str, connection: ConnectionOptions, as_json: bool) -> None:
    """List the tenant's namespaces, with their served names, engines, last use and size.

    Without a quorum it fails, after it has printed one member's list to standard error.
    """

    async def work(admin: AsyncAdmin) -> list[_Used]:
        try:
            return await _with_use(admin, await admin.namespaces(tenant=tenant))
        except UnavailableError:
            if not as_json:
                with contextlib.suppress(KvorumError):
                    known = await admin.namespaces(tenant=tenant, consistency=Consistency.REPLICA)
                    text = _listing(await _with_use(admin, known))
                    click.echo(f"warning: this list may be outdated\n{text}", err=True)
            raise

    found = run_admin(connection, work)
    values = [_value(info) | use for info, use in found]
    print_result(as_json, {"namespaces": values}, _listing(found))


async def _with_use(admin: AsyncAdmin, found: Sequence[NamespaceInfo]) -> list[_Used]:
    nodes = await admin.status() if found else []
    totals = namespace_totals(nodes)
    models = {(model["tenant"], model["namespace"]): model for model in models_of(nodes)}
    result = []
    for info in found:
        # An operator gets TENANT/NAME.
        sizes = totals.get(f"{info.tenant}/{info.name}") or totals.get(info.name, {})
        model = models.get((info.tenant, info.name), {})
        use = {name: model.get(name) for name in ("names", "engines", "engine_names", "idle_s")}
        use |= {name: sizes.get(name) for name in ("used_bytes", "disk_bytes")}
        result.append((info, {"use": use}))
    return result


def _listing(found: Sequence[_Used]) -> str:
    if not found:
        return "there are no namespaces"
    use = Table(
        "Namespaces",
        ("namespace", "served as", "engines", "last use", "in memory", "on drives"),
        [(info.name, *_use_row(one["use"])) for info, one in found],
        ("namespace", "served as"),
    )
    policies = Table(
        "Their policies",
        (
            *("namespace", "tier", "model", "dtype", "replicas", "ttl", "quota", "codec"),
            *("revision", "locality"),
        ),
        [_row(info) for info, _ in found],
        ("namespace", "tier", "model", "dtype", "codec", "locality"),
    )
    return f"{use.plain()}\n\n{policies.plain()}"


def _use_row(use: Mapping[str, Any]) -> tuple[str, ...]:
    sizes = (use["used_bytes"], use["disk_bytes"])
    cells = ("unknown" if size is None else format_size(size) for size in sizes)
    return *use_cells(use if use["engines"] else None), *cells


@command.command("show")
@click.argument("name")
@tenant_options
def show(*, name: str, tenant: str, connection: ConnectionOptions, as_json: bool) -> None:
    """Show the use, the policy and the fingerprint of the namespace NAME."""
    name = resolve_namespace(connection, name, tenant)

    async def work(admin: AsyncAdmin) -> list[_Used]:
        return await _with_use(admin, [await admin.namespace(name, tenant=tenant)])

    [(info, use)] = run_admin(connection, work)
    value = _value(info) | use
    flat = {key: each for key, each in value.items() if not isinstance(each, dict)}
    lines = [f"{key}: {each}" for key, each in flat.items()]
    heads = ("served as", "engines", "last use", "in memory", "on drives")
    lines += map(": ".join, zip(heads, _use_row(value["use"]), strict=True))
    lines += [f"engine: {engine}" for engine in value["use"]["engine_names"] or ()]
    for part in ("policy", "fingerprint"):
        lines += [f"{part}.{key}: {each}" for key, each in value[part].items()]
    print_result(as_json, value, "\n".join(lines))


@command.command("update")
@click.argument("name")
@click.option(
    "--replicas",
    type=click.IntRange(0, REPLICAS_MAX),
    help="Zones that hold each block. Host nodes keep one copy; see --member-replicas.",
)
@click.option(
    "--member-replicas",
    type=click.IntRange(REPLICAS_DEFAULT, REPLICAS_MAX),
    help="With host, zones whose members hold each pin and each store that was sent to members.",
)
@click.option("--ttl", "ttl_s", type=duration(), help="A block's lifetime after its store.")
@click.option(
    "--idle-ttl",
    "idle_ttl_s",
    type=duration(),
    help="A block's lifetime after its last use.",
)
@click.option(
    "--quota",
    "quota_bytes",
    type=SIZE,
    metavar="SIZE",
    help="Limit per node, such as 512MiB; 0 for none.",
)
@click.option("--codec", help="raw, lossless, auto, int8, mixed or fp8.")
@click.option(
    "--adaptive-ttl/--fixed-ttl",
    "adaptive_ttl",
    default=None,
    help="Let nodes choose lifetimes between --idle-ttl and --ttl.",
)
@click.option(
    "--locality",
    type=click.Choice([one.value for one in Locality]),
    help="Where blocks are kept. spread: in several zones. local: in each zone that uses them. "
    "writer: in the writer's zone. host: on host nodes. auto: chosen from the cluster's host nodes "
    "and prices.",
)
@click.option(
    "--prefer-latency/--prefer-cost",
    "prefer_latency",
    default=None,
    help="With local or host, fetch hits from other zones even if recomputing is cheaper.",
)
@click.option(
    "--host-lease",
    "host_lease_s",
    type=duration(HOST_LEASE_S_DEFAULT, HOST_LEASE_S_MAX),
    help="How long host nodes serve it without the members, and so may miss a delete; 10s to 24h.",
)
@tenant_options
def update(
    *,
    name: str,
    tenant: str,
    connection: ConnectionOptions,
    as_json: bool,
    **changes: Any,  # noqa: ANN401  # click's types
) -> None:
    """Change the given fields of the policy of the namespace NAME."""
    given = {key: value for key, value in changes.items() if value is not None}
    if not given:
        raise UsageError("no policy flag was given", field="--ttl", limit="at least one change")
    name = resolve_namespace(connection, name, tenant)

    async def work(admin: AsyncAdmin) -> tuple[NamespaceInfo, NamespaceInfo]:
        before = await admin.namespace(name, tenant=tenant, consistency=Consistency.LINEARIZABLE)
        policy = _updated(before.policy, given)
        if "codec" in given:
            _check_codec(given["codec"], before)
        return before, await admin.update(name, policy, if_revision=before.revision, tenant=tenant)

    before, after = run_admin(connection, work)
    text = f"{name} is now at revision {after.revision}"
    if _ends_sooner(before.policy, after.policy):
        confirm_removal(connection, text, namespace=name, tenant=tenant)
    if after.policy.locality == Locality.HOST and given.get("replicas", 0) > 1:
        click.echo(
            "warning: host nodes keep one copy of a block, so --replicas set only the members' "
            "copies, such as those of pins: write --member-replicas for that, or add "
            "--locality spread to replicate all blocks",
            err=True,
        )
    print_result(as_json, _value(after), text)


def _check_codec(name: str, namespace: NamespaceInfo) -> None:
    codec = codec_policy_of(name, "policy.codec")
    codec.check(namespace.fingerprint)
    is_opaque = namespace.fingerprint.layout == "opaque"
    if is_opaque and namespace.policy.tier == Tier.STRONG and codec is not CodecPolicy.RAW:
        raise UsageError("the strong tier does not compress an engine's blocks", field="--codec")


def _ends_sooner(before: NamespacePolicy, after: NamespacePolicy) -> bool:
    """Return whether a TTL or the host lease has become shorter. 0 stands for none."""
    return any(
        (getattr(after, name) or math.inf) < (getattr(before, name) or math.inf)
        for name in ("ttl_s", "idle_ttl_s", "host_lease_s")
    )


def _updated(policy: NamespacePolicy, given: Mapping[str, Any]) -> NamespacePolicy:
    """Apply the flags of `update`; raises `UsageError` for one that would have no effect."""
    changes = dict(given)
    locality: str = changes.get("locality", policy.locality or Locality.SPREAD)
    _check_flags(changes, locality)
    was_on_hosts = policy.locality == Locality.HOST
    replicas = changes.get("replicas", 0)
    if was_on_hosts and locality == Locality.AUTO and replicas > 1:
        changes["locality"] = Locality.SPREAD  # no other locality has several copies
    elif locality == Locality.HOST or (was_on_hosts and locality == Locality.AUTO):
        if replicas <= 1:  # that is the hosts' one copy, and says nothing about the members'
            changes["replicas"] = policy.replicas if locality == policy.locality else 0
        member_replicas = changes.pop("member_replicas", changes["replicas"])
        if replicas > 1 and replicas != member_replicas:
            raise UsageError(
                f"--replicas is {replicas}, but --member-replicas is {member_replicas}",
                field="--replicas",
                hint="with host nodes both set the members' copies, so give only --member-replicas",
            )
        changes["replicas"] = member_replicas
    elif not {locality, policy.locality} <= _SHARE_REPLICAS:
        # Between "writer" and "spread" the replicas stay.
        changes.setdefault("replicas", int(locality == Locality.WRITER))
    return replace(policy, **changes)


def _check_flags(given: Mapping[str, Any], locality: str) -> None:
    scopes = SCOPES["NamespacePolicy"]
    for name, flag, allowed in (
        ("prefer_latency", "--prefer-latency", (*scopes["prefer_latency"].localities, "auto")),
        ("host_lease_s", "--host-lease", scopes["host_lease_s"].localities),
        ("member_replicas", "--member-replicas", ("host",)),
    ):
        if given.get(name) and locality not in allowed:
            raise UsageError(
                f"{flag} needs {allowed[0]} placement, but the locality is {locality}",
                field=flag,
                hint=f"add --locality {allowed[0]}",
            )


@command.command("invalidate")
@click.argument("name")
@click.option(
    "--if-generation",
    type=click.IntRange(0, 2**32 - 1),
    default=0,
    metavar="NUMBER",
    help="Only if this is the current generation; 0 for any.",
)
@acting_options
def invalidate(
    *, name: str, if_generation: int, connection: ConnectionOptions, as_json: bool
) -> None:
    """Make everything stored in NAME so far unreadable, for example after a weight update."""
    name = resolve_namespace(connection, name)
    done = run_admin(connection, lambda admin: admin.invalidate(name, if_generation=if_generation))
    text = f"{name} is now at generation {done.generation}"
    stopped = confirm_removal(connection, text, namespace=name)
    value = {"name": name, "generation": done.generation, "behind": stopped}
    print_result(as_json, value, text + stopped_text(stopped))


@command.command("delete")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
@acting_options
def delete(*, name: str, yes: bool, connection: ConnectionOptions, as_json: bool) -> None:
    """Delete the namespace NAME with everything in it."""
    if not yes and (as_json or not sys.stdin.isatty()):
        raise UsageError(
            f"deleting {name} needs confirmation, but there is no terminal to prompt on",
            hint="pass --yes",
            field="--yes",
        )
    name = resolve_namespace(connection, name)
    if not yes:
        click.confirm(f"Delete {name} with everything in it?", abort=True, err=True)
    existed = run_admin(connection, lambda admin: admin.delete(name))
    # If it did not, this may repeat a command that has failed, and a node may still serve it.
    change = f"namespace {name} {'is deleted' if existed else 'does not exist'}"
    stopped = confirm_removal(connection, change, namespace=name)
    if not existed:
        raise NotFoundError(f"namespace {name} not found")
    value = {"name": name, "deleted": True, "behind": stopped}
    print_result(as_json, value, f"deleted {name}{stopped_text(stopped)}")


def _value(one: NamespaceInfo) -> dict[str, Any]:
    policy = asdict(one.policy)
    policy |= {"tier": str(one.policy.tier), "codec": _codec(one)}
    return {
        "name": one.name,
        "tenant": one.tenant,
        "revision": one.revision,
        "created": one.created,
        "copies": _copies(one.policy),
        "member_replicas": one.policy.replicas,
        "policy": policy,
        "fingerprint": asdict(one.fingerprint),
    }


def _copies(policy: NamespacePolicy) -> int:
    """Return the copies that a store makes. With host nodes, `replicas` counts the members'."""
    return 1 if policy.locality == Locality.HOST else policy.replicas or REPLICAS_DEFAULT


def _codec(one: NamespaceInfo) -> str:
    return codec_policy_of(one.policy.codec, "policy.codec").name.lower()


def _row(one: NamespaceInfo) -> tuple[str, ...]:
    policy = one.policy
    pins = f" (pins {policy.replicas})" if policy.locality == Locality.HOST else ""
    lease = f", lease {policy.host_lease_s:g} s" if policy.host_lease_s else ""
    return (
        one.name,
        str(policy.tier),
        one.fingerprint.model,
        one.fingerprint.kv_dtype,
        f"{_copies(policy)}{pins}",
        f"{policy.ttl_s:g} s" if policy.ttl_s else "never",
        format_size(policy.quota_bytes) if policy.quota_bytes else "none",
        _codec(one),
        str(one.revision),
        f"{policy.locality}{', prefers latency' * policy.prefer_latency}{lease}",
    )
