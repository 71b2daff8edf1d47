"""Daily usage, price lists and the hot pool in the control group.

Nodes price usage before they propose it, so a later price cannot change it. None of this is in the
change feed, and it has no snapshot chunk while it is empty, so only the members of the control
group need to understand it.

Usage from a backup is kept apart, under the incarnation of the cluster that recorded it. One
cluster's sums only grow, so a restore takes the greater of two. Usage therefore counts once,
however often and in whatever order backups are restored.

A tenant that gets the name of a removed one adds to the same sums. Its `_Start` divides them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec

from kvorum.consensus.machines.command import Header, Outcome, Result
from kvorum.consensus.machines.control.models import Activity, ModelState
from kvorum.consensus.machines.encoding import (
    MalformedError,
    Reader,
    Writer,
    decode_record,
    pack_chunks,
)
from kvorum.core import limits
from kvorum.core.pricing import EXACT, PriceList

OTHER_NAMESPACES: Final = "(other)"
"""Collects a tenant's namespaces beyond `USAGE_NAMESPACES_MAX`. It is not a valid name."""
REMOVED_SUFFIX: Final = "~removed"
"""Labels the usage of removed tenants whose name is in use again. No valid name has it."""

_AMOUNT_DIGITS_MAX: Final = 50
_SUM_DIGITS_MAX: Final = 70
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
T = TypeVar("T")


class Totals(msgspec.Struct, frozen=True, array_like=True):
    """The sums of `kvorum.v1.DailyUsage`."""

    requests: _Count = 0
    cached_tokens: _Count = 0
    free_tokens: _Count = 0
    list_cost: Decimal = Decimal(0)
    cost: Decimal = Decimal(0)

    def __add__(self, other: Totals) -> Totals:
        return Totals(
            self.requests + other.requests,
            self.cached_tokens + other.cached_tokens,
            self.free_tokens + other.free_tokens,
            EXACT.add(self.list_cost, other.list_cost),
            EXACT.add(self.cost, other.cost),
        )

    def __sub__(self, other: Totals) -> Totals:
        return Totals(
            self.requests - other.requests,
            self.cached_tokens - other.cached_tokens,
            self.free_tokens - other.free_tokens,
            EXACT.subtract(self.list_cost, other.list_cost),
            EXACT.subtract(self.cost, other.cost),
        )


class _Record(msgspec.Struct, frozen=True, array_like=True):
    tenant: str


class Report(_Record, frozen=True):
    """One priced report of a worker. `day` counts from 1970-01-01."""

    namespace: str
    day: int
    reporter: bytes
    sequence: _Count
    totals: Totals

    def __post_init__(self) -> None:
        for amount in (self.totals.list_cost, self.totals.cost):
            _check_amount(amount, _AMOUNT_DIGITS_MAX)


class ActivityReport(Report, frozen=True):
    """A report with what an engine has done. Logs of releases up to 0.7.0 have no `activity`."""

    activity: Activity | None = None


def _check_amount(amount: Decimal, digits_max: int) -> None:
    exponent = amount.as_tuple().exponent  # a letter for NaN and infinity
    if isinstance(exponent, str) or max(-exponent, amount.adjusted()) > digits_max:
        raise MalformedError("amount out of range")


class Prices(_Record, frozen=True, tag="prices"):
    """A price list. An empty name matches all, and None removes the list."""

    namespace: str
    prices: PriceList | None


class HotPrefix(_Record, frozen=True, tag="hot"):
    """A free prefix. `keys` has `HOT_KEY_BYTES` of each block's key; none removes the prefix."""

    namespace: str
    name: str
    tokens: _Count
    keys: bytes


class NewTenant(_Record, frozen=True, tag="new"):
    """A tenant is about to be created, so whatever has its name belongs to a removed one."""


class _Start(_Record, frozen=True, tag="start"):
    """The last day on which removed tenants of this name had usage, and their sums on that day."""

    day: int
    earlier: dict[str, Totals]


class _Row(_Record, frozen=True, tag="row"):
    namespace: str
    day: int
    totals: Totals


class _RestoredRow(_Record, frozen=True, tag="restored"):
    namespace: str
    day: int
    totals: Totals
    incarnation: _Count


class _Reporter(_Record, frozen=True, tag="reporter"):
    reporter: bytes
    sequence: int
    day: int


_REPORTS: Final = msgspec.json.Decoder(list[ActivityReport])
_Setting: TypeAlias = Prices | HotPrefix | NewTenant
_SETTING: Final[msgspec.json.Decoder[_Setting]] = msgspec.json.Decoder(_Setting)
_Stored: TypeAlias = Prices | HotPrefix | _Row | _RestoredRow | _Reporter | _Start
_SNAPSHOT: Final[msgspec.json.Decoder[_Stored]] = msgspec.json.Decoder(_Stored)


def encode_body(body: Sequence[Report] | _Setting) -> bytes:
    """Return the body of a `RECORD_USAGE` or a `SET_BILLING`."""
    return msgspec.json.encode(body)


def encode_import(source: int, own: int, chunk: bytes) -> bytes:
    """Return the body of an `IMPORT_BILLING`.

    Args:
        source: the incarnation of the cluster that was backed up.
        own: that of this cluster.
        chunk: one of that cluster's `BillingState.encoded`.
    """
    return Writer().u64(source).u64(own).raw(chunk).finish()


class BillingState:
    """The billing state. Its limits on usage apply per tenant, so none can displace another.

    Attributes:
        prices: by tenant and namespace.
        hot: the hot pool by tenant and namespace, and then by name.
        days: usage by day, tenant and namespace. A tenant's mapping is replaced, never changed.
        restored_days: likewise for the usage of other clusters, by namespace and incarnation.
            Each of its days is in `days` too.
    """

    def __init__(self) -> None:
        self.prices: dict[tuple[str, str], PriceList] = {}
        self.hot: dict[tuple[str, str], dict[str, HotPrefix]] = {}
        self.days: dict[int, dict[str, Mapping[str, Totals]]] = {}
        self.restored_days: dict[int, dict[str, Mapping[tuple[str, int], Totals]]] = {}
        self._reporters: dict[str, dict[bytes, _Reporter]] = {}  # least recent first
        self._starts: dict[str, _Start] = {}

    def tenants_on(self, day: int) -> list[str]:
        """Return the tenants that may have usage on one of `days`, in order."""
        names = {*self.days[day], *self.restored_days.get(day, ())}
        return sorted([*names, *(name + REMOVED_SUFFIX for name in names if name in self._starts)])

    def usage_on(self, day: int, tenant: str) -> dict[str, Totals]:
        """Return a tenant's usage on one of `days` by namespace, with what was restored."""
        name = tenant.removesuffix(REMOVED_SUFFIX)
        sums, start = self._sums_on(day, name), self._starts.get(name)
        earlier: Mapping[str, Totals] = {}
        if start is not None and day <= start.day:
            earlier = start.earlier if day == start.day else sums
        if name != tenant:
            return dict(earlier)
        usage = {}
        for namespace, totals in sums.items():
            if namespace not in earlier:
                usage[namespace] = totals
            elif totals.cached_tokens > earlier[namespace].cached_tokens:
                usage[namespace] = totals - earlier[namespace]
        return usage

    def has_records(self, tenant: str) -> bool:
        """Return whether there is usage, a price list or a hot prefix under a tenant's name."""
        has_settings = any(name == tenant for name, _ in (*self.prices, *self.hot))
        return has_settings or any(self._sums_on(day, tenant) for day in self.days)

    def _sums_on(self, day: int, tenant: str) -> dict[str, Totals]:
        usage = dict(self.days[day].get(tenant, {}))
        for (name, _), totals in self.restored_days.get(day, {}).get(tenant, {}).items():
            usage[name] = usage.get(name, Totals()) + totals
        return usage

    def prices_of(self, tenant: str, namespace: str) -> PriceList:
        """Return the most specific price list of a namespace."""
        get = self.prices.get
        return get((tenant, namespace)) or get((tenant, "")) or get(("", "")) or PriceList()

    def is_recorded(self, tenant: str, reporter: bytes, sequence: int) -> bool:
        """Return whether a report, or a later one of its reporter, was applied."""
        known = self._reporters.get(tenant, {}).get(reporter)
        return known is not None and sequence <= known.sequence

    def record_usage(self, models: ModelState, _header: Header, body: bytes) -> Result:
        """Apply a `RECORD_USAGE`, and pass each new report's activity to `models`."""
        for report in decode_record(_REPORTS.decode, body):
            if not self.is_recorded(report.tenant, report.reporter, report.sequence):
                self._record(report, models)
        return Result(Outcome.OK)

    def _record(self, report: ActivityReport, models: ModelState) -> None:
        tenant, name, day = report.tenant, report.namespace, report.day
        has_hits = report.totals.cached_tokens > 0
        if report.activity is not None:
            models.record(tenant, name, report.activity, has_hits=has_hits)
        if has_hits or report.activity is None:
            self._add_usage(report)
        self._set_reporter(_Reporter(tenant, report.reporter, report.sequence, day))

    def _add_usage(self, report: Report) -> None:
        tenant, name, day = report.tenant, report.namespace, report.day
        if day not in self.days:
            self._begin_day(day)
        rows = self.days[day].get(tenant, {})
        if name not in rows and len(rows) >= limits.USAGE_NAMESPACES_MAX:
            name = OTHER_NAMESPACES
        self.days[day][tenant] = {**rows, name: rows.get(name, Totals()) + report.totals}

    def _set_reporter(self, record: _Reporter) -> None:
        reporters = self._reporters.setdefault(record.tenant, {})
        reporters.pop(record.reporter, None)
        reporters[record.reporter] = record
        if len(reporters) > limits.USAGE_REPORTERS_MAX:
            del reporters[next(iter(reporters))]

    def _begin_day(self, day: int) -> None:
        # Retention counts days with usage, so a node with a wrong date cannot expire them all.
        if len(self.days) >= limits.USAGE_DAYS_MAX:
            oldest = min(self.days)
            del self.days[oldest]
            self.restored_days.pop(oldest, None)
            self._starts = {name: one for name, one in self._starts.items() if one.day > oldest}
        self.days[day] = {}
        recent = sorted(self.days)[-limits.USAGE_REPORTER_DAYS :][0]
        self._reporters = {
            tenant: kept
            for tenant, reporters in self._reporters.items()
            if (kept := {key: one for key, one in reporters.items() if one.day >= recent})
        }

    def set_billing(self, _header: Header, body: bytes) -> Result:
        """Apply a `SET_BILLING`. The result's byte says whether the entry existed."""
        setting = decode_record(_SETTING.decode, body)
        if isinstance(setting, NewTenant):
            self._start_tenant(setting.tenant)
            return Result(Outcome.OK, bytes([False]))
        existed = self._exists(setting)
        if not existed and not self._has_room(setting):
            return Result(Outcome.CAPACITY)
        self._set(setting)
        return Result(Outcome.OK, bytes([existed]))

    def _start_tenant(self, tenant: str) -> None:
        self.prices = {scope: one for scope, one in self.prices.items() if scope[0] != tenant}
        self.hot = {scope: one for scope, one in self.hot.items() if scope[0] != tenant}
        for day in sorted(self.days, reverse=True):
            if sums := self._sums_on(day, tenant):
                self._starts[tenant] = _Start(tenant, day, dict(sorted(sums.items())))
                return

    def _import_start(self, start: _Start) -> None:
        """Keep the later of two starts."""

        def position(one: _Start) -> tuple[int, int]:
            return one.day, sum(totals.cached_tokens for totals in one.earlier.values())

        known = self._starts.get(start.tenant, start)
        self._starts[start.tenant] = max(known, start, key=position)

    def _exists(self, setting: Prices | HotPrefix) -> bool:
        scope = setting.tenant, setting.namespace
        if isinstance(setting, Prices):
            return scope in self.prices
        return setting.name in self.hot.get(scope, {})

    def _has_room(self, setting: Prices | HotPrefix) -> bool:
        if isinstance(setting, Prices):
            return setting.prices is None or len(self.prices) < limits.PRICE_LISTS_MAX
        named = self.hot.get((setting.tenant, setting.namespace), {})
        return not setting.keys or (
            len(named) < limits.NAMESPACE_HOT_PREFIXES_MAX
            and sum(map(len, self.hot.values())) < limits.HOT_PREFIXES_MAX
        )

    def import_billing(self, _header: Header, body: bytes) -> Result:
        """Apply an `IMPORT_BILLING`. With `CAPACITY`, all that had room was added."""
        reader = Reader(body)
        source, own = reader.u64(), reader.u64()
        records = [
            decode_record(_SNAPSHOT.decode, line) for line in reader.raw(reader.left).splitlines()
        ]
        for record in records:
            _check_sums(record)
        outcome = Outcome.OK
        for record in records:
            if isinstance(record, _Row):
                self._import_row(record, source, own)
            elif isinstance(record, _RestoredRow):
                self._import_row(record, record.incarnation, own)
            elif isinstance(record, _Reporter):
                if not self.is_recorded(record.tenant, record.reporter, record.sequence):
                    self._set_reporter(record)
            elif isinstance(record, _Start):
                self._import_start(record)
            elif self._exists(record):
                continue
            elif self._has_room(record):
                self._set(record)
            else:
                outcome = Outcome.CAPACITY
        return Result(outcome)

    def _import_row(self, row: _Row | _RestoredRow, incarnation: int, own: int) -> None:
        if row.day not in self.days:
            if len(self.days) >= limits.USAGE_DAYS_MAX and row.day < min(self.days):
                return  # it has expired here
            self._begin_day(row.day)
        if incarnation == own:
            _raise_totals(self.days[row.day], row.tenant, row.namespace, row.totals)
        else:
            tenants = self.restored_days.setdefault(row.day, {})
            _raise_totals(tenants, row.tenant, (row.namespace, incarnation), row.totals)

    def _set(self, setting: Prices | HotPrefix) -> None:
        scope = setting.tenant, setting.namespace
        if isinstance(setting, Prices):
            self.prices.pop(scope, None)
            if setting.prices is not None:
                self.prices[scope] = setting.prices
            return
        named = self.hot.pop(scope, {}) | {setting.name: setting}
        if kept := {name: one for name, one in sorted(named.items()) if one.keys}:
            self.hot[scope] = kept

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Return the current state as snapshot chunks, which are encoded as they are read."""
        prices, hot = sorted(self.prices.items()), sorted(self.hot.items())
        days = {day: tenants.copy() for day, tenants in self.days.items()}
        restored_days = {day: tenants.copy() for day, tenants in self.restored_days.items()}
        reporters = [list(found.values()) for _, found in sorted(self._reporters.items())]
        starts = [one for _, one in sorted(self._starts.items())]

        def records() -> Iterator[_Record]:
            yield from starts  # first, so that a restore shows no tenant another's rows meanwhile
            yield from (Prices(*scope, one) for scope, one in prices)
            yield from (one for _, named in hot for one in named.values())
            for day in sorted(days):
                for tenant, rows in sorted(days[day].items()):
                    yield from (_Row(tenant, name, day, rows[name]) for name in sorted(rows))
            for day in sorted(restored_days):
                for tenant, restored in sorted(restored_days[day].items()):
                    for (name, incarnation), totals in sorted(restored.items()):
                        yield _RestoredRow(tenant, name, day, totals, incarnation)
            yield from (one for found in reporters for one in found)

        return pack_chunks((msgspec.json.encode(one) + b"\n" for one in records()), chunk_bytes)

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        for line in data.splitlines():
            record = decode_record(_SNAPSHOT.decode, line)
            if isinstance(record, _Row):
                tenants = self.days.setdefault(record.day, {})
                _raise_totals(tenants, record.tenant, record.namespace, record.totals)
            elif isinstance(record, _RestoredRow):
                self.days.setdefault(record.day, {})
                restored = self.restored_days.setdefault(record.day, {})
                key = record.namespace, record.incarnation
                _raise_totals(restored, record.tenant, key, record.totals)
            elif isinstance(record, _Reporter):
                self._reporters.setdefault(record.tenant, {})[record.reporter] = record
            elif isinstance(record, _Start):
                self._starts[record.tenant] = record
            else:
                self._set(record)


def _check_sums(record: _Stored) -> None:
    sums: list[Totals] = []
    if isinstance(record, _Row | _RestoredRow):
        sums = [record.totals]
    elif isinstance(record, _Start):
        sums = list(record.earlier.values())
    for totals in sums:
        _check_amount(totals.list_cost, _SUM_DIGITS_MAX)
        _check_amount(totals.cost, _SUM_DIGITS_MAX)


def _raise_totals(
    tenants: dict[str, Mapping[T, Totals]], tenant: str, key: T, totals: Totals
) -> None:
    """Store a sum unless a later one is there. Every report adds at least one token."""
    rows = tenants.get(tenant, {})
    if key not in rows or rows[key].cached_tokens < totals.cached_tokens:
        tenants[tenant] = {**rows, key: totals}
