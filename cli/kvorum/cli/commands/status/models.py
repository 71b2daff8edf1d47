"""The models in `kvorum status` and `kvorum namespace`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from kvorum.client import NodeStatus
from kvorum.client.admin.models import model_reports
from kvorum.core.status.account import GPU, OTHER_CACHE, Cause
from kvorum.core.status.supply import Source
from kvorum.tools.text import Table, format_span, format_uptime
from kvorum.v1.model_status import SERVING, public_models

_Json: TypeAlias = Mapping[str, Any]

MODELS_MAX: Final = 12
_CACHES: Final = {
    GPU: "GPU",
    OTHER_CACHE: "other cache",
    Source.MEMORY: "memory",
    Source.DISK: "disk",
    Source.REMOTE: "another host",
}
_CAUSES: Final = {cause.value: cause.value.replace("_", " ") for cause in Cause}


def models_of(nodes: Iterable[NodeStatus]) -> list[dict[str, Any]]:
    """Return the models as the JSON report has them."""
    return public_models(model_reports(nodes))


def model_tables(models: Sequence[_Json], resource: str) -> tuple[Table, Table]:
    """Return the tables of the models' savings and of their tokens. `resource` limits the hosts."""
    used = [model for model in models if model["total"] or model["names"]]
    savings: list[tuple[str, ...]] = []
    tokens: list[tuple[str, ...]] = []
    for model in used[:MODELS_MAX]:
        savings.append((model["label"], "last hour", *_savings(model["last_hour"])))
        savings.append(("", "in total", *_savings(model["total"])))
        if account := model["last_hour"]:
            tokens.append((model["label"], _shares(account, _CACHES), _shares(account, _CAUSES)))
    if omitted := len(used[MODELS_MAX:]):
        savings.append((f"{omitted} more in --json", *[""] * 5))
    figures = ("supplied", "GPU time saved", f"twice the {resource}", "prompt tokens")
    texts = ("model", "cached in the last hour", "computed in the last hour")
    return (
        Table("Models", ("model", "period", *figures), savings, ("model", "period")),
        Table("Their prompt tokens", texts, tokens, texts),
    )


def _savings(account: _Json | None) -> tuple[str, ...]:
    if account is None:
        return "-", "-", "-", "0"
    saved_s, gain = account["saved_gpu_s"], account["doubling_gain"]
    return (
        f"{account['supplied_share']:.1%}",
        "unknown" if saved_s is None else format_span(saved_s),
        "unknown" if gain is None else f"+{gain:.1%}",
        f"{account['prompt_tokens']:,}",
    )


def _shares(account: _Json, labels: Mapping[str, str]) -> str:
    """List some entries of an account, the largest first."""
    tokens = Counter({label: account["tokens"][name] for name, label in labels.items()})
    shares = ((label, count / account["prompt_tokens"]) for label, count in (+tokens).most_common())
    return ", ".join(f"{label} {_small_share(share)}" for label, share in shares) or "nothing"


def _small_share(share: float) -> str:
    return f"{share:.1%}" if round(share, 3) else "<0.1%"


def use_cells(model: _Json | None) -> tuple[str, str, str]:
    """Return a namespace's served names, its running engines and its last use."""
    if model is None:
        return "-", "-", "-"
    engines = model["engines"]
    unserved = [
        f"{count} {state}" for state, count in engines.items() if count and state != SERVING
    ]
    return (
        ", ".join(model["names"]) or "-",
        ", ".join([str(engines[SERVING]), *unserved]),
        "never" if model["idle_s"] is None else f"{format_uptime(model['idle_s'])} ago",
    )


def saved_gpu_s_per_token(models: Iterable[_Json]) -> float | None:
    """Return the mean GPU time that a supplied token has saved; None if no engine has timed it."""
    timed = [one for one in models if one["total"] and one["prefill_gpu_s_per_token"]]
    # Before any hit, the models count equally.
    weights = [one["total"]["supplied_tokens"] or 1 for one in timed]
    seconds = (x * one["prefill_gpu_s_per_token"] for x, one in zip(weights, timed, strict=True))
    return sum(seconds) / sum(weights) if timed else None
