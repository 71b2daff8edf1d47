"""Request authorization, and the components that the handlers of every kind of node have."""

from __future__ import annotations

import abc
from dataclasses import dataclass

from kvorum.core import limits
from kvorum.core.errors import IncarnationError, MapMismatchError, ProtocolVersionError
from kvorum.node.control.auth import Authenticator, Caller, wrong_token
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.control.rpc.interceptor import Admission, Context
from kvorum.node.control.rpc.proto_conversion import check_namespace
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.credentials import HOST, PEER
from kvorum.v1 import common_pb2


class Authorizer:
    """Authenticates requests and checks that they are meant for this cluster and node.

    Every method raises the errors of `check_context` and of the `Authenticator`.
    """

    def __init__(self, identity: NodeIdentity, authenticator: Authenticator) -> None:
        self._identity = identity
        self.authenticator = authenticator

    def check_context(
        self, context: common_pb2.RequestContext, *, map_needed: bool = False
    ) -> None:
        """Check a request's protocol version, map digest and expected incarnation."""
        if context.protocol_version != limits.PROTOCOL_VERSION:
            raise ProtocolVersionError(
                f"unsupported protocol version {context.protocol_version}",
                field="context.protocol_version",
                limit=f"version {limits.PROTOCOL_VERSION}",
            )
        if (context.map_digest or map_needed) and context.map_digest != self._identity.map_digest:
            raise MapMismatchError(
                f"cluster map digest mismatch: got {context.map_digest[:32].hex() or 'none'}",
                field="context.map_digest",
                limit=self._identity.map_digest.hex(),
            )
        if context.incarnation not in (0, self._identity.incarnation):
            raise IncarnationError(
                f"incarnation mismatch: expected {self._identity.incarnation}, got "
                f"{context.incarnation}",
                field="context.incarnation",
                limit=str(self._identity.incarnation),
            )

    def tenant(self, request: common_pb2.RequestContext, context: Context) -> str:
        """Authorize a tenant and return its name."""
        tenant = self.authenticator.tenant(context.invocation_metadata())
        self.check_context(request)
        return tenant

    def tenant_or_node(self, request: common_pb2.RequestContext, context: Context) -> str:
        """Like `tenant`, but also authorize a node, and return `PEER` or `HOST` for it."""
        caller = self.authenticator.caller(context.invocation_metadata())
        if not (caller.is_peer or caller.is_host):
            return self.tenant(request, context)
        self.check_context(request)
        return PEER if caller.is_peer else HOST

    def namespace(
        self, request: common_pb2.RequestContext, ref: common_pb2.NamespaceRef, context: Context
    ) -> NamespaceId:
        """Authorize a tenant and return the namespace ID. Its existence is not checked."""
        tenant = self.tenant(request, context)
        check_namespace(ref)
        return NamespaceId(tenant, ref.name)

    def peer(self, request: common_pb2.RequestContext, context: Context) -> None:
        """Authorize a cluster member, which must send the map digest."""
        self.authenticator.require_peer(context.invocation_metadata())
        self.check_context(request, map_needed=True)

    def host(self, request: common_pb2.RequestContext, context: Context) -> None:
        """Authorize a host, an edge or a member, which must send the map digest."""
        self.authenticator.require_host(context.invocation_metadata())
        self.check_context(request, map_needed=True)

    def joining_node(self, request: common_pb2.RequestContext, context: Context) -> Caller:
        """Authorize a node of any kind that may not know the cluster yet, and return it."""
        caller = self.authenticator.current_caller(context.invocation_metadata())
        if not (caller.is_peer or caller.is_host):
            raise wrong_token("the peer token, or the host token for a host or an edge")
        self.check_context(request)
        return caller

    def caller(self, request: common_pb2.RequestContext, context: Context) -> Caller:
        """Authorize any tenant, member or operator, but no host, and return it."""
        caller = self.authenticator.current_caller(context.invocation_metadata())
        if caller.is_host:
            raise wrong_token("a tenant token or the admin token")
        self.check_context(request)
        return caller

    def observer(
        self, request: common_pb2.RequestContext, context: Context, *, admin: bool = False
    ) -> None:
        """Authorize reading the status of a host or an edge, by a token or by its digest."""
        caller = self.authenticator.observer(context.invocation_metadata())
        if caller.is_host or (admin and not caller.is_admin):
            raise wrong_token("the admin token")
        self.check_context(request)

    def admin(self, request: common_pb2.RequestContext, context: Context) -> None:
        """Authorize an operator."""
        self.authenticator.require_admin(context.invocation_metadata())
        self.check_context(request)


@dataclass(frozen=True, slots=True)
class ReadContext(abc.ABC):
    """The components that reads need: a `ServiceContext` or a `NonVotingContext`."""

    served_slots: ServedSlots
    driver: EngineClient
    authorizer: Authorizer
    lifecycle: Lifecycle
    admission: Admission

    @abc.abstractmethod
    def salt(self, tenant: str) -> bytes:
        """Return a tenant's key salt."""
