"""Declarations of Prometheus metrics, and their conversion to `prometheus_client` families."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Generic, Literal, TypeAlias, TypeVar

from kvorum.core.status.histogram import BOUNDS_S, Histogram

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric as Family

SourceT = TypeVar("SourceT")

Series: TypeAlias = "Mapping[tuple[str, ...], float | Histogram]"
"""Values by label values."""


@dataclass(frozen=True)  # with slots, Python 3.11 cannot call `Metric[T](...)`
class Metric(Generic[SourceT]):
    """A metric that is read from a source at scrape time.

    Attributes:
        name: the full name, with its unit, and `_total` if it is a counter.
        read: returns the series, or the single value of a metric without labels.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    labels: tuple[str, ...]
    read: Callable[[SourceT], Series | float | Histogram]


def families(
    metrics: Iterable[Metric[SourceT]], source: SourceT, common: Mapping[str, str]
) -> Iterator[Family]:
    """Read every metric from `source`, adding the labels `common` to each series."""
    from prometheus_client.metrics_core import Metric as Family  # noqa: PLC0415  # 3 MB, unused without a scraper

    bounds = (*map(repr, BOUNDS_S), "+Inf")
    for metric in metrics:
        name, series = metric.name, metric.read(source)
        family = Family(name.removesuffix("_total"), metric.help, metric.kind)
        for values, value in series.items() if isinstance(series, Mapping) else [((), series)]:
            labels = {**common, **dict(zip(metric.labels, values, strict=True))}
            if isinstance(value, Histogram):
                for bound, count in zip(bounds, accumulate(value.counts), strict=True):
                    family.add_sample(f"{name}_bucket", {**labels, "le": bound}, count)
                family.add_sample(f"{name}_count", labels, sum(value.counts))
                family.add_sample(f"{name}_sum", labels, value.sum_s)
            else:
                family.add_sample(name, labels, float(value))
        yield family
