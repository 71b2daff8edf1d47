"""The metrics of the models, which the members of shard 0 export."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from kvorum.core.status.account import ENTRIES
from kvorum.system.exposition import Metric, Series
from kvorum.v1.model_status import model_label

_Model: TypeAlias = Mapping[str, Any]
"""A result of `describe_model`."""


def _metric(
    name: str, text: str, labels: str, read: Callable[[_Model], Series]
) -> Metric[Sequence[_Model]]:
    """Declare a metric of each namespace that has had a prompt or has engines."""

    def read_all(models: Sequence[_Model]) -> Series:
        return {
            (model["tenant"], model["namespace"], model_label(model), *values): value
            for model in models
            if model["total"] or any(model["engines"].values())
            for values, value in read(model).items()
        }

    kind: Literal["counter", "gauge"] = "counter" if name.endswith("_total") else "gauge"
    names = ("tenant", "cache_namespace", "model", *labels.split())
    return Metric(f"kvorum_model_{name}", kind, text, names, read_all)


def _tokens(model: _Model) -> Series:
    tokens = model["total"]["tokens"] if model["total"] else {}
    return {(entry,): tokens.get(entry, 0) for entry in ENTRIES}


def _known(value: float | None) -> Series:
    return {} if value is None else {(): value}


METRICS: Final = (
    _metric(
        "prompt_tokens_total",
        f"Prompt tokens by their entry in the account: {', '.join(ENTRIES)}. "
        "It continues across restarts.",
        "entry",
        _tokens,
    ),
    _metric(
        "doubling_gain_ratio",
        "The share of the last hour's prompt tokens that hosts of twice the size would have "
        "supplied too.",
        "",
        lambda model: _known(model["last_hour"] and model["last_hour"]["doubling_gain"]),
    ),
    _metric(
        "prefill_gpu_seconds_per_token",
        "The GPU time that a supplied token saves, as the engines have measured it.",
        "",
        lambda model: _known(model["prefill_gpu_s_per_token"]),
    ),
    _metric(
        "engines",
        "Running engines that are serving, refused, or stopped by audits.",
        "state",
        lambda model: {(state,): count for state, count in model["engines"].items()},
    ),
)
