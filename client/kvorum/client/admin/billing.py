"""Reads usage, and administers price lists and the hot pool."""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass
from decimal import Decimal

from kvorum.client.admin.failover import FailoverCaller
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, ProtocolVersionError
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.fingerprint import VLLM_ROPE
from kvorum.core.keys import KnownKeys
from kvorum.core.pricing import PriceList
from kvorum.core.tokens import Tokens, token_array
from kvorum.v1 import cache_pb2, namespace_pb2, usage_pb2
from kvorum.v1.prices import from_message, to_message


@dataclass(frozen=True, slots=True)
class DailyUsage:
    """The usage of one namespace on one UTC day; docs/guides/billing.md describes the fields."""

    day: dt.date
    tenant: str
    namespace: str
    requests: int
    cached_tokens: int
    free_tokens: int
    list_cost: Decimal
    cost: Decimal


@dataclass(frozen=True, slots=True)
class HotPrefix:
    """A prefix whose `tokens` cached tokens are free."""

    tenant: str
    namespace: str
    name: str
    tokens: int


class Billing:
    """Calls of `kvorum.v1.UsageService`. All are safe to retry.

    A tenant reads its own entries. The admin token reads all, and is needed for changes.
    """

    def __init__(self, failover: FailoverCaller) -> None:
        self._failover = failover

    async def usage(
        self,
        *,
        tenant: str = "",
        namespace: str = "",
        since: dt.date | None = None,
        until: dt.date | None = None,
    ) -> list[DailyUsage]:
        """Return usage by day, tenant and namespace. The range includes both days."""
        request = usage_pb2.GetUsageRequest(
            tenant=tenant, namespace=namespace, since=str(since or ""), until=str(until or "")
        )
        rows: list[DailyUsage] = []
        while True:
            page = await self._failover.call(lambda link: link.usage.GetUsage, request)
            rows += map(_daily_usage, page.rows)
            if not page.next_page_token:
                return rows
            request.page_token = page.next_page_token

    async def prices(self) -> dict[tuple[str, str], PriceList]:
        """Return the price lists by tenant and namespace, where "" stands for all."""
        response = await self._failover.call(
            lambda link: link.usage.ListPrices, usage_pb2.ListPricesRequest()
        )
        return {(one.tenant, one.namespace): from_message(one.prices) for one in response.lists}

    async def set_prices(
        self, prices: PriceList | None, *, tenant: str = "", namespace: str = ""
    ) -> bool:
        """Set the prices of later usage, or remove them; return whether the list existed."""
        request = usage_pb2.SetPricesRequest(scoped=to_message(tenant, namespace, prices))
        response = await self._failover.call(lambda link: link.usage.SetPrices, request)
        return response.existed

    async def hot_prefixes(self) -> list[HotPrefix]:
        """Return the hot pool."""
        request = usage_pb2.ListHotPrefixesRequest()
        response = await self._failover.call(lambda link: link.usage.ListHotPrefixes, request)
        return [HotPrefix(p.tenant, p.namespace, p.name, p.tokens) for p in response.prefixes]

    async def add_hot_prefix(
        self,
        name: str,
        tokens: Tokens,
        *,
        tenant: str,
        namespace: str,
        extras: KeyExtras | str | bytes | None = None,
    ) -> HotPrefix:
        """Make the full blocks of `tokens` free, replacing any prefix of this name.

        `extras` are those of `Client`. For vLLM, which derives its own from a request's salt, use
        `kvorum usage add-hot`.
        """
        if (checked := check_extras(extras)) is not None:
            await self._refuse_vllm(tenant, namespace)
        return await self.set_hot_prefix(name, token_array(tokens), checked, tenant, namespace)

    async def set_hot_prefix(
        self,
        name: str,
        prefix: Tokens | KnownKeys,
        extras: KeyExtras | None,
        tenant: str,
        namespace: str,
    ) -> HotPrefix:
        """Internal: like `add_hot_prefix`, for a prefix as the namespace's engines hash it."""
        request = usage_pb2.SetHotPrefixRequest(
            tenant=tenant, namespace=namespace, name=name, extras=_extras(extras)
        )
        if isinstance(prefix, KnownKeys):
            request.keys.extend(key[: limits.HOT_KEY_BYTES] for key in prefix.keys)
            request.key_tokens = prefix.block_tokens
        else:
            request.token_ids.extend(token_array(prefix).tolist())
        if not request.keys and not request.token_ids:
            raise InvalidArgumentError("the prefix is empty", field="tokens", limit="a full block")
        tokens = (await self._set_hot_prefix(request)).tokens
        if not tokens:
            raise ProtocolVersionError("the member ignores these keys", hint="upgrade the members")
        return HotPrefix(tenant, namespace, name, tokens)

    async def _refuse_vllm(self, tenant: str, namespace: str) -> None:
        request = namespace_pb2.GetNamespaceRequest(name=namespace, tenant=tenant)
        response = await self._failover.call(lambda link: link.namespaces.GetNamespace, request)
        if response.namespace.fingerprint.rope.startswith(VLLM_ROPE):
            raise InvalidArgumentError(
                f"no engine of {namespace} would use these extras in its keys",
                field="extras",
                hint="use `kvorum usage add-hot`, which derives the keys as vLLM does",
            )

    async def remove_hot_prefix(self, name: str, *, tenant: str, namespace: str) -> bool:
        """Charge for a prefix again; return whether it existed."""
        request = usage_pb2.SetHotPrefixRequest(tenant=tenant, namespace=namespace, name=name)
        return (await self._set_hot_prefix(request)).existed

    async def _set_hot_prefix(
        self, request: usage_pb2.SetHotPrefixRequest
    ) -> usage_pb2.SetHotPrefixResponse:
        return await self._failover.call(lambda link: link.usage.SetHotPrefix, request)


def _daily_usage(row: usage_pb2.DailyUsage) -> DailyUsage:
    counts = row.requests, row.cached_tokens, row.free_tokens
    day, costs = dt.date.fromisoformat(row.day), (Decimal(row.list_cost), Decimal(row.cost))
    return DailyUsage(day, row.tenant, row.namespace, *counts, *costs)


def _extras(given: KeyExtras | str | bytes | None) -> cache_pb2.KeyExtras:
    extras = check_extras(given) or KeyExtras()
    return cache_pb2.KeyExtras(
        cache_salt=_utf8(extras.cache_salt),
        adapter=_utf8(extras.adapter),
        media=[
            cache_pb2.MediaHash(
                offset=one.offset, length=one.length, digest=_utf8(one.digest) or b""
            )
            for one in extras.media
        ],
    )


def _utf8(value: str | bytes | None) -> bytes | None:
    return value.encode() if isinstance(value, str) else value
