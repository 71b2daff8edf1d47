"""`SetCredential` refuses a tenant that could act as the first one."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.auth import Audience, Authenticator, Caller
from kvorum.node.member.service import membership
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import membership_pb2

OPEN = ClusterFile.local(1, 1, (7001,), bytes(32), "p" * 16, "a" * 16)


@pytest.mark.parametrize("audience", [Audience.CERTIFIED, Audience.LOCAL_USERS])
async def test_a_second_tenant_is_refused_while_default_needs_no_token(audience, monkeypatch):
    monkeypatch.setattr(membership, "remaining_s", lambda: 1.0)
    unchanged = SimpleNamespace(values=SimpleNamespace(policies={}))
    node = Mock(cluster=OPEN)
    node.authorizer.authenticator = Authenticator(OPEN, audience=audience)
    node.authorizer.caller.return_value = Caller(is_admin=True)
    node.groups.read_control = AsyncMock(return_value=unchanged)
    request = membership_pb2.SetCredentialRequest()
    request.credential.principal = "red"
    request.credential.tokens.add(sha256="1" * 64)
    service = membership.MembershipService(node, Mock(), tls=audience is Audience.CERTIFIED)
    with pytest.raises(InvalidArgumentError, match="tenant rotate default"):
        await service.SetCredential(request, Mock())
    node.control.submit.assert_not_called()
