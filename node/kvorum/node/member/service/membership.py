"""`MembershipService`: adds and retires members, and changes tenants and tokens."""

from __future__ import annotations

import logging
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import billing, commands
from kvorum.consensus.machines.control.credentials import (
    decode_credential,
    is_credential,
    set_credential,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError, UnavailableError, shown
from kvorum.node.control.auth import Audience, wrong_token
from kvorum.node.control.cluster.fencing import check_fence
from kvorum.node.control.cluster.group import CONTROL_SHARD, require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.member.cluster.membership import Membership, MemberState, require_level
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.member_changes import MemberChange
from kvorum.placement.credentials import (
    ADMIN,
    HOST,
    PEER,
    Credential,
    Token,
    check_isolation,
    effective,
)
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2, membership_pb2, membership_pb2_grpc

_LOG: Final = logging.getLogger(__name__)


class MembershipService(membership_pb2_grpc.MembershipServiceServicer):
    """Handlers of `MembershipService`. Without `tls`, only loopback addresses may join."""

    def __init__(self, node: ServiceContext, membership: Membership, *, tls: bool) -> None:
        self._node = node
        self._membership = membership
        self._tls = tls

    async def Join(
        self, request: membership_pb2.JoinRequest, context: Context
    ) -> membership_pb2.JoinResponse:
        """Return the cluster's state, after registering a member if one is given."""
        caller = self._node.authorizer.joining_node(request.context, context)
        if caller.is_host and (request.HasField("member") or not request.as_host):
            raise wrong_token("the peer token, or pass the host token as --host-token-file")
        store = self._node.map_store
        if not store.is_confirmed:
            raise UnavailableError("the seed has not synced with the control group yet")
        if request.HasField("member"):
            wanted = request.member
            member = Member(wanted.name, wanted.zone, wanted.shard, wanted.address)
            require_level(member.name, request.protocol_level, store.protocol_level)
            self._check_join(member)
            # A listed member has not passed the checks for a new one.
            is_listed = store.map.has_member(member.name)
            result, revision = await self._node.control.register(
                member, wanted.incarnation, remaining_s(), only_if_listed=is_listed
            )
            if result.outcome is Outcome.FORBIDDEN:
                raise InvalidArgumentError(
                    f"{member.name} was retired while it joined", field="shard"
                )
            if result.outcome is not Outcome.OK:
                raise InvalidArgumentError(
                    f"the control group rejected {member.name}: {result.outcome.name}",
                    field="member",
                )
            await self._node.groups.view.wait_applied(revision)
        if request.as_host:
            return membership_pb2.JoinResponse(host_state=store.state.redacted().encode())
        return membership_pb2.JoinResponse(state=store.state.encode())

    def _check_join(self, member: Member) -> None:
        state = self._node.map_store.state
        known = next((one for one in state.map.members if one.name == member.name), None)
        member.check_exposure(tls=self._tls)
        for other in state.map.members:
            same_seat = (other.zone, other.shard) == (member.zone, member.shard)
            if other is known and not same_seat:
                problem = f"{other.name} is already in zone {other.zone} and shard {other.shard}"
            elif other is not known and same_seat:
                problem = f"{other.name} already serves shard {other.shard} in zone {other.zone}"
            elif other is not known and other.address == member.address:
                problem = f"{other.name} already has the address {other.address}"
            else:
                continue
            raise InvalidArgumentError(problem, field="member")
        if known is not None:
            is_own = known.name == self._node.lifecycle.identity.member.name
            if known != member and (is_own or self._is_running(known.name)):
                raise UnavailableError(f"{known.name} is still running at {known.address}")
        elif member.zone not in state.map.zones:
            raise InvalidArgumentError(
                f"unknown zone {member.zone}", field="zone", limit=", ".join(state.map.zones)
            )
        elif state.is_fixed(member.shard):
            raise InvalidArgumentError(
                f"the members of shard {member.shard} are fixed",
                field="shard",
                hint="join a new shard, or replace a member by using its name",
            )

    async def RetireShard(
        self, request: membership_pb2.RetireShardRequest, context: Context
    ) -> membership_pb2.RetireShardResponse:
        """Remove all members of a shard that owns no slots."""
        self._node.authorizer.admin(request.context, context)
        shard, machine = request.shard, await self._node.groups.read_control(remaining_s())
        check_fence(machine, request.fence)
        if shard == CONTROL_SHARD:
            raise InvalidArgumentError(
                f"shard {shard} runs the control group and cannot be retired", field="shard"
            )
        change = MemberChange(require_control(self._node.groups.control), remaining_s())
        outcome, names = await change.retire(shard, request.fence)
        revision = machine.revision
        if outcome is Outcome.FORBIDDEN:
            raise InvalidArgumentError(
                f"shard {shard} owns slots or takes part in a migration",
                field="shard",
                hint=f"run `kvorum shards remove {shard} --wait` first",
            )
        await self._node.groups.view.wait_applied(revision)
        await self._node.control.wait_applied(revision, remaining_s())
        _LOG.info("shard retired: shard=%d members=%s", shard, ",".join(names))
        return membership_pb2.RetireShardResponse(members=names)

    async def ListCredentials(
        self, request: membership_pb2.ListCredentialsRequest, context: Context
    ) -> membership_pb2.ListCredentialsResponse:
        """Return the token digests of all principals."""
        self._authorize(request.context, context, allow_peer=True)
        changed = _changed(await self._node.groups.read_control(remaining_s()))
        stored = {name: one for name, (one, _) in changed.items()}
        found = {HOST: Credential(HOST)} | effective(self._node.cluster, stored.values()) | stored
        if not request.with_host:
            del found[HOST]
        return membership_pb2.ListCredentialsResponse(
            credentials=[
                membership_pb2.Credential(
                    principal=name,
                    tokens=[
                        membership_pb2.TokenDigest(sha256=t.sha256, expires_unix_ms=t.expires_ms)
                        for t in one.tokens
                    ],
                    revision=changed[name][1] if name in changed else 0,
                )
                for name, one in sorted(found.items())
            ],
            unix_ms=self._node.driver.clock.unix_ms(),
        )

    async def SetCredential(
        self, request: membership_pb2.SetCredentialRequest, context: Context
    ) -> membership_pb2.SetCredentialResponse:
        """Replace the tokens of a principal."""
        message, control = request.credential, self._node.control
        self._authorize(request.context, context, allow_peer=message.principal == ADMIN)
        tokens = tuple(Token(one.sha256, one.expires_unix_ms) for one in message.tokens)
        wanted, machine = (
            Credential(message.principal, tokens),
            await self._node.groups.read_control(remaining_s()),
        )
        changed = (one for one, _ in _changed(machine).values())
        current = effective(self._node.cluster, changed)
        wanted.check(current.values())
        if self._node.authorizer.authenticator.audience is not Audience.OWNER:
            check_isolation(wanted, current, self._node.driver.clock.unix_ms())
        if not tokens:
            await self._delete_data(wanted.principal, machine, is_allowed=request.delete_namespaces)
        elif wanted.principal not in current and machine.billing.has_records(wanted.principal):
            await self._separate_billing(wanted.principal)
        if wanted.principal == PEER:
            await self._store_host_token(machine)
        in_file = wanted.principal in effective(self._node.cluster)
        body = set_credential(wanted, message.revision, in_file=in_file)
        result, revision = await control.submit(Kind.SET_POLICY, body, remaining_s())
        if result.outcome is Outcome.CAPACITY:
            raise TooLargeError(
                "too many tenants", field="tenant", limit=f"{limits.TENANTS_MAX} tenants"
            )
        if result.outcome is Outcome.CONDITION:
            raise InvalidArgumentError(
                f"the tokens of {wanted.principal} were changed concurrently",
                field="credential.revision",
                hint="try again",
            )
        _LOG.info("tokens changed: principal=%s count=%d", wanted.principal, len(tokens))
        behind = await control.wait_applied(revision, remaining_s())
        if not tokens:  # namespaces that the tenant created while it was being removed
            await self._delete_data(wanted.principal, machine, is_allowed=True)
        return membership_pb2.SetCredentialResponse(behind=behind)

    async def _separate_billing(self, tenant: str) -> None:
        """Keep a new tenant from the usage and the prices of a removed one with its name."""
        body = billing.encode_body(billing.NewTenant(tenant))
        await self._node.control.submit(Kind.SET_BILLING, body, remaining_s())

    async def _store_host_token(self, machine: ControlMachine) -> None:
        """Keep the initial host token valid beyond the peer token that it is derived from."""
        changed = _changed(machine)
        host = effective(self._node.cluster, (one for one, _ in changed.values())).get(HOST)
        if host is not None and HOST not in changed:
            body = set_credential(host, 0, in_file=True)  # a concurrent rotation wins
            await self._node.control.submit(Kind.SET_POLICY, body, remaining_s())

    async def _delete_data(self, tenant: str, machine: ControlMachine, *, is_allowed: bool) -> None:
        """Delete a tenant's namespaces and quota, so that a later tenant cannot inherit them."""
        entries = machine.namespaces.table.records()
        names = [one.name for one in entries if one.tenant == tenant and not one.deleted]
        if names and not is_allowed:
            raise InvalidArgumentError(
                f"tenant {tenant} has {len(names)} namespaces: {shown(', '.join(names))}",
                field="tenant",
                hint="pass --delete-namespaces to delete them with their data",
            )
        submit = self._node.control.submit
        for name in names:
            body = commands.delete_namespace(tenant, name)
            await submit(Kind.DELETE_NAMESPACE, body, remaining_s())
        if machine.values.quota_bytes(tenant) is not None:
            await submit(Kind.SET_QUOTA, commands.set_quota(tenant, 0), remaining_s())

    def _authorize(
        self, request: common_pb2.RequestContext, context: Context, *, allow_peer: bool
    ) -> None:
        caller = self._node.authorizer.caller(request, context)
        if not (caller.is_admin or (allow_peer and caller.is_peer)):
            raise wrong_token("the admin token")

    def _is_running(self, name: str) -> bool:
        return self._membership.state(name) in (MemberState.UP, MemberState.DRAINING)


def _changed(machine: ControlMachine) -> dict[str, tuple[Credential, int]]:
    """Return the credentials in the control group with their revisions, by principal."""
    found = (
        (decode_credential(entry.value), entry.revision)
        for name, entry in machine.values.policies.items()
        if is_credential(name)
    )
    return {one.principal: (one, revision) for one, revision in found}
