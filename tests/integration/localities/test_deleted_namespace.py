"""A namespace that an operator deleted reads as empty, and only a write creates it again."""

from __future__ import annotations

import pytest

from kvorum.client import AsyncAdmin, AsyncClient, AsyncNamedValues, MissReason
from kvorum.core.errors import NamespaceNotFoundError
from tests.integration.client.conftest import Case
from tests.integration.localities.site import Site
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

CASE = Case(2)


def open_client(site: Site, tier: str = "eventual", *, create: bool = True) -> AsyncClient:
    return AsyncClient(**site.options(OPAQUE, namespace="n", policy={"tier": tier}, create=create))


@pytest.mark.parametrize("tier", ["eventual", "strong"])
async def test_only_a_write_creates_a_deleted_namespace_again(site: Site, tier: str) -> None:
    async with open_client(site, tier) as client, AsyncAdmin(site.endpoints) as admin:
        await client.connect(20)
        values = AsyncNamedValues(client)
        await CASE.store(client)
        await admin.delete("n")
        assert await client.delete(CASE.tokens) == 0  # it waits for a refresh
        assert await client.pin(CASE.tokens) == 0
        assert not await client.lookup(CASE.tokens)
        assert [one.reason for one in await client.stat(CASE.tokens)] == [
            MissReason.NEVER_STORED
        ] * 2
        assert await values.get("name") is None
        assert not (await values.delete("name")).applied
        assert await values.list() == []
        assert not await admin.namespaces()

        # Each write, for a client that knows of the deletion and for one that does not.
        for write in (lambda: CASE.store(client), lambda: values.put("name", b"value")):
            for _ in range(2):
                await write()
                assert await admin.delete("n")
            assert await client.delete(CASE.tokens) == 0
        await client.connect(20)
        assert len(await admin.namespaces()) == 1


async def test_client_that_may_not_create_reports_the_deletion(site: Site) -> None:
    async with open_client(site) as owner, AsyncAdmin(site.endpoints) as admin:
        await owner.connect(20)
        async with open_client(site, create=False) as client:
            await client.connect(20)
            await admin.delete("n")
            with pytest.raises(NamespaceNotFoundError):
                await client.delete(CASE.tokens)
            assert not (await client.store(CASE.tokens, CASE.data)).stored
            assert not await admin.namespaces()
