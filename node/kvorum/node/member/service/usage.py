"""`UsageService`: usage reports, daily usage, price lists and the hot pool."""

from __future__ import annotations

import datetime as dt
import hashlib
import itertools
from collections.abc import Iterator
from struct import pack
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.billing import BillingState, HotPrefix, Prices, encode_body
from kvorum.consensus.machines.control.namespaces import fingerprint_of
from kvorum.core import limits
from kvorum.core.errors import (
    InternalError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    PermissionDeniedError,
    TooLargeError,
    shown,
)
from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.core.keys import chain_of, root_key, tenant_salt
from kvorum.core.parsing.values import parse_date
from kvorum.core.pricing import format_amount
from kvorum.core.validation import check_name, check_range
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.control.rpc.proto_conversion import check_report, extras_of
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.usage import UsageRecorder
from kvorum.v1 import common_pb2, prices, usage_pb2, usage_pb2_grpc

PAGE_ROWS_MAX: Final = 2_048

_EPOCH: Final = dt.date(1970, 1, 1)
_UINT64_MAX: Final = 2**64 - 1


class UsageService(usage_pb2_grpc.UsageServiceServicer):
    """Handlers of `UsageService`."""

    def __init__(self, node: ServiceContext, recorder: UsageRecorder) -> None:
        self._node = node
        self._recorder = recorder

    async def ReportUsage(
        self, request: usage_pb2.ReportUsageRequest, context: Context
    ) -> usage_pb2.ReportUsageResponse:
        """Record a worker's report."""
        await self.record(self._node.authorizer.tenant(request.context, context), request)
        return usage_pb2.ReportUsageResponse()

    async def record(self, tenant: str, request: usage_pb2.ReportUsageRequest) -> None:
        """Record an authenticated tenant's report."""
        request.DiscardUnknownFields()  # it waits in a queue
        check_report(request)
        await self._recorder.record(tenant, request)

    async def GetUsage(
        self, request: usage_pb2.GetUsageRequest, context: Context
    ) -> usage_pb2.GetUsageResponse:
        """Return a page of daily usage."""
        own = self._visible_tenant(request.context, context)
        if own and request.tenant not in ("", own):
            raise PermissionDeniedError(
                f"tenant {own} may not read the usage of {shown(request.tenant)}",
                field="tenant",
                hint="use the admin token",
            )
        rows = _rows(await self._billing(), own or request.tenant, request)
        page = list(itertools.islice(rows, PAGE_ROWS_MAX))
        following = next(rows, None)
        token = f"{following.day} {following.tenant} {following.namespace}" if following else ""
        return usage_pb2.GetUsageResponse(rows=page, next_page_token=token)

    async def SetPrices(
        self, request: usage_pb2.SetPricesRequest, context: Context
    ) -> usage_pb2.SetPricesResponse:
        """Set or remove a price list."""
        self._node.authorizer.admin(request.context, context)
        scoped = request.scoped
        wanted = prices.from_message(scoped.prices) if scoped.HasField("prices") else None
        if scoped.namespace:
            check_name(scoped.namespace, "namespace")
        if scoped.tenant or scoped.namespace:
            self._check_tenant(scoped.tenant, must_exist=wanted is not None)
        setting = Prices(scoped.tenant, scoped.namespace, wanted)
        existed = await self._set(setting, f"{limits.PRICE_LISTS_MAX} price lists")
        return usage_pb2.SetPricesResponse(existed=existed)

    async def ListPrices(
        self, request: usage_pb2.ListPricesRequest, context: Context
    ) -> usage_pb2.ListPricesResponse:
        """Return the price lists that the caller may see."""
        own, billing = self._visible_tenant(request.context, context), await self._billing()
        found = {("", ""): billing.prices_of("", "")} | billing.prices
        return usage_pb2.ListPricesResponse(
            lists=[
                prices.to_message(tenant, namespace, one)
                for (tenant, namespace), one in sorted(found.items())
                if not own or tenant in ("", own)
            ]
        )

    async def SetHotPrefix(
        self, request: usage_pb2.SetHotPrefixRequest, context: Context
    ) -> usage_pb2.SetHotPrefixResponse:
        """Add, replace or remove a prefix of the hot pool."""
        self._node.authorizer.admin(request.context, context)
        adds = bool(request.token_ids or request.keys)
        self._check_tenant(request.tenant, must_exist=adds)
        names = check_name(request.namespace, "namespace"), check_name(request.name, "name")
        tokens, keys = await self._hot_blocks(request) if adds else (0, b"")
        limit = (
            f"{limits.NAMESPACE_HOT_PREFIXES_MAX} prefixes per namespace and "
            f"{limits.HOT_PREFIXES_MAX} in all"
        )
        existed = await self._set(HotPrefix(request.tenant, *names, tokens, keys), limit)
        return usage_pb2.SetHotPrefixResponse(existed=existed, tokens=tokens)

    async def ListHotPrefixes(
        self, request: usage_pb2.ListHotPrefixesRequest, context: Context
    ) -> usage_pb2.ListHotPrefixesResponse:
        """Return the prefixes that the caller may see."""
        own, billing = self._visible_tenant(request.context, context), await self._billing()
        return usage_pb2.ListHotPrefixesResponse(
            prefixes=[
                usage_pb2.HotPrefix(tenant=tenant, namespace=space, name=name, tokens=one.tokens)
                for (tenant, space), named in sorted(billing.hot.items())
                for name, one in named.items()
                if own in ("", tenant)
            ]
        )

    async def GetHotKeys(
        self, request: usage_pb2.GetHotKeysRequest, context: Context
    ) -> usage_pb2.GetHotKeysResponse:
        """Return the free blocks of a namespace, unless the caller has them."""
        tenant = self._node.authorizer.tenant(request.context, context)
        return hot_keys(await self._billing(), tenant, request)

    async def _billing(self) -> BillingState:
        return (await self._node.groups.read_control(remaining_s())).billing

    def _visible_tenant(self, request: common_pb2.RequestContext, context: Context) -> str:
        """Return the calling tenant, or "" for an operator."""
        if self._node.authorizer.caller(request, context).is_admin:
            return ""
        return self._node.authorizer.tenant(request, context)

    def _check_tenant(self, name: str, *, must_exist: bool) -> None:
        check_name(name, "tenant")
        if must_exist:
            self._node.authorizer.authenticator.check_tenant(name)

    async def _hot_blocks(self, request: usage_pb2.SetHotPrefixRequest) -> tuple[int, bytes]:
        """Return the tokens in a prefix's full blocks, and their truncated keys."""
        machine = await self._node.groups.read_control(remaining_s())
        entry = machine.namespaces.find(request.tenant, request.namespace)
        if entry is None:
            raise NamespaceNotFoundError(
                f"tenant {request.tenant} has no namespace {request.namespace}", field="namespace"
            )
        fingerprint, ids = fingerprint_of(entry.fingerprint), request.token_ids
        if fingerprint.adapter.startswith(KEYED_ADAPTER):
            return _given_hot_keys(request)
        if request.keys:
            raise InvalidArgumentError(
                f"the keys of {request.namespace} follow from tokens", field="keys", limit="none"
            )
        size = fingerprint.block_tokens
        tokens_max = min(size * limits.LOOKUP_BLOCKS_MAX, limits.PROMPT_TOKENS_MAX)
        check_range(len(ids), size, tokens_max, "the number of tokens")
        root = root_key(fingerprint, tenant_salt(self._node.cluster.key_secret, request.tenant))
        keys = chain_of(root, size, pack(f"<{len(ids)}I", *ids), extras_of(request.extras)).keys
        return len(keys) * size, b"".join(key[: limits.HOT_KEY_BYTES] for key in keys)

    async def _set(self, setting: Prices | HotPrefix, limit: str) -> bool:
        """Commit a setting and return whether it existed."""
        control = require_control(self._node.groups.control)
        result = await control.submit(Kind.SET_BILLING, encode_body(setting), remaining_s())
        if result.outcome is Outcome.CAPACITY:
            raise TooLargeError("too many billing entries", limit=limit)
        if result.outcome is not Outcome.OK:
            raise InternalError(f"the control group rejected the change: {result.outcome.name}")
        return bool(result.body[0])


def _given_hot_keys(request: usage_pb2.SetHotPrefixRequest) -> tuple[int, bytes]:
    """Return the tokens and truncated keys of a prefix whose keys only its engines can derive."""
    if request.token_ids:
        raise InvalidArgumentError(
            f"the keys of {request.namespace} do not follow from token ids alone",
            field="token_ids",
            hint="for vLLM, use `kvorum usage add-hot`; SGLang and LMCache are not billed",
        )
    count = len(request.keys)
    check_range(count, 1, limits.LOOKUP_BLOCKS_MAX, "the number of keys")
    check_range(request.key_tokens, 1, limits.PROMPT_TOKENS_MAX // count, "key_tokens")
    size = limits.HOT_KEY_BYTES
    if min(map(len, request.keys)) < size:
        raise InvalidArgumentError(
            "a key is too short", field="keys", limit=f"{size} bytes or more"
        )
    return count * request.key_tokens, b"".join(key[:size] for key in request.keys)


def hot_keys(
    billing: BillingState, tenant: str, request: usage_pb2.GetHotKeysRequest
) -> usage_pb2.GetHotKeysResponse:
    """Answer an authenticated tenant's `GetHotKeys`."""
    named = billing.hot.get((tenant, request.namespace), {})
    # A prefix's last key depends on all earlier ones.
    last_keys = b"".join(one.keys[-limits.HOT_KEY_BYTES :] for one in named.values())
    version = int.from_bytes(hashlib.sha256(last_keys).digest()[:8]) | 1
    keys = () if version == request.known_version else (one.keys for one in named.values())
    return usage_pb2.GetHotKeysResponse(version=version, keys=b"".join(keys))


def _rows(
    billing: BillingState, only_tenant: str, request: usage_pb2.GetUsageRequest
) -> Iterator[usage_pb2.DailyUsage]:
    """Yield the selected rows in order, from the page token on."""
    since = parse_date(request.since, "since") if request.since else dt.date.min
    until = parse_date(request.until, "until") if request.until else dt.date.max
    if since > until:
        raise InvalidArgumentError(f"since is {since}, after until {until}", field="since")
    start = request.page_token.split(" ", 2)
    for number in sorted(billing.days):
        date = _EPOCH + dt.timedelta(days=number)
        if not since <= date <= until or (day := date.isoformat()) < start[0]:
            continue
        for tenant in [only_tenant] if only_tenant else billing.tenants_on(number):
            for namespace, totals in sorted(billing.usage_on(number, tenant).items()):
                if request.namespace in ("", namespace) and [day, tenant, namespace] >= start:
                    yield usage_pb2.DailyUsage(
                        day=day,
                        tenant=tenant,
                        namespace=namespace,
                        requests=min(totals.requests, _UINT64_MAX),
                        cached_tokens=min(totals.cached_tokens, _UINT64_MAX),
                        free_tokens=min(totals.free_tokens, _UINT64_MAX),
                        list_cost=format_amount(totals.list_cost),
                        cost=format_amount(totals.cost),
                    )
