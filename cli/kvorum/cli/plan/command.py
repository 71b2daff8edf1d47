"""The flags of `kvorum plan`, and the defaults of those that follow from others."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from kvorum.autoscaler.cost import CostSettings
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.cli.errors import UsageError
from kvorum.cli.output import FunctionT, common_options, print_result
from kvorum.cli.parameters import GB_PRICE, HOUR_PRICE, NUMBER, RATE, SIZE, duration
from kvorum.cli.plan import report
from kvorum.cli.plan.estimate import Workload
from kvorum.cli.plan.model import Checkpoint, Model, describe, read_checkpoint
from kvorum.cli.plan.reuse import ReuseCurve, curve_of_rates, traffic_of_log
from kvorum.cli.plots import plot_option
from kvorum.core import limits
from kvorum.core.zone_prices import ZonePrices


class _Gpu(NamedTuple):
    """Dense 16-bit TFLOPS and memory from the data sheet, and an assumed price per hour."""

    tflops: float
    memory_gb: int
    price: float


_GPUS: Final = {
    "l4": _Gpu(121, 24, 0.5),
    "l40s": _Gpu(362, 48, 1.0),
    "a100": _Gpu(312, 80, 1.5),
    "h100": _Gpu(989, 80, 2.5),
    "h200": _Gpu(989, 141, 3.5),
    "b200": _Gpu(2_250, 180, 5.5),
    "mi300x": _Gpu(1_307, 192, 2.5),
}
_WEIGHTS_SHARE_MAX: Final = 0.6
_VLLM_MEMORY_SHARE: Final = 0.9


class _Flag(NamedTuple):
    """An assumption. Without a default, it is derived from others."""

    kind: Any
    default: object
    low: float
    high: float
    help: str


_FLAGS: Final = {
    "gpus": _Flag(int, None, 1, 1_024, "GPUs per engine; by default the weights fill up to 60%."),
    "gpu_price": _Flag(HOUR_PRICE, None, 1e-6, 1e9, "Of one GPU for an hour; by default by --gpu."),
    "gpu_utilization": _Flag(NUMBER, "50%", 0.01, 1, "Share of the peak FLOPS that prefill uses."),
    "prefill_rate": _Flag(NUMBER, None, 1, 1e9, "Tokens per second of one engine, if measured."),
    "kv_bits": _Flag(int, 16, 8, 32, "Bits per element of KV: 8, 16 or 32."),
    "kv_bytes_per_token": _Flag(
        SIZE, None, 0, 1 << 30, "Replaces that of the full-attention layers."
    ),
    "engine_cache": _Flag(
        SIZE,
        None,
        0,
        1 << 60,
        "The engines' own prefix cache; by default one engine's free GPU memory.",
    ),
    "link_rate": _Flag(RATE, "100Gbit", 1e6, 1e12, "Rate at which one engine fetches."),
    "break_even": _Flag(
        bool, True, 0, 1, "The connectors' option: skip fetches that are slower than prefill."
    ),
    "requests_per_s": _Flag(NUMBER, "10", 1e-6, 1e9, "Requests per second of all engines."),
    "prompt_tokens": _Flag(int, 8_192, 1, limits.PROMPT_TOKENS_MAX, "Mean length of a prompt."),
    "reuse": _Flag(NUMBER, "70%", 0, 1, "Share of prompt tokens that an earlier request had."),
    "reuse_after": _Flag(duration(), "2m", 1e-3, 1e9, "Mean time between two uses of a prefix."),
    "same_zone": _Flag(
        NUMBER, "90%", 0, 1, "Share of the reuse within one zone; 33% if routing is random."
    ),
    "cross_zone_price": _Flag(GB_PRICE, "0.02", 0, 1e9, "Of 1 GB between zones."),
    "node_memory": _Flag(SIZE, "64Gi", 640 << 20, 1 << 50, "Memory limit of a cache pod."),
    "node_rate": _Flag(
        RATE,
        report.spelled("node_rate", SignalSettings().rated_bytes_per_s),
        1e6,
        1e12,
        "Rated traffic of a cache pod; see `kvorum bench`.",
    ),
    "node_price": _Flag(
        HOUR_PRICE,
        CostSettings().compute_per_node_hour,
        0,
        1e9,
        "Of a cache pod for an hour, without its memory.",
    ),
    "memory_price": _Flag(
        HOUR_PRICE, CostSettings().storage_per_gib_hour, 0, 1e9, "Of 1 GiB of memory for an hour."
    ),
}


def _assumptions(function: FunctionT) -> FunctionT:
    for name, flag in reversed(_FLAGS.items()):
        function = click.option(
            report.flag_of(name),
            type=flag.kind,
            default=flag.default,
            show_default=True,
            help=flag.help,
        )(function)
    return function


@click.command("plan")
@click.argument("model")
@click.option(
    "--gpu",
    type=click.Choice(list(_GPUS), case_sensitive=False),
    default="h100",
    show_default=True,
    help="The engines' GPU.",
)
@_assumptions
@click.option(
    "--log",
    type=click.Path(allow_dash=True, dir_okay=False),
    help="A request log, as for `kvorum analyze`; replaces --prompt-tokens and both --reuse flags.",
)
@click.option("--tokenizer", metavar="NAME", help="Counts the tokens of --log exactly.")
@plot_option("the net saving against the number of shards")
@common_options
def command(
    *,
    model: str,
    log: str | None,
    tokenizer: str | None,
    plot: Path | None,
    as_json: bool,
    **flags: Any,  # noqa: ANN401  # the assumptions
) -> None:
    """Estimate whether a cache pays for MODEL, with which placement, and at which size.

    MODEL is a Hugging Face name, a model directory or a config.json. No cluster is needed. Prices
    may be in any one currency.
    """
    _check(flags)
    config = read_checkpoint(model)
    if log is None:
        tokens_per_s = flags["requests_per_s"] * flags["prompt_tokens"]
        curve, skipped = curve_of_rates(tokens_per_s, flags["reuse"], flags["reuse_after"]), 0
    else:
        curve, skipped = _read_log(log, tokenizer, flags)
    workload = _workload(_sized_model(config, flags), curve, flags)
    if plot:
        report.draw(workload, plot)
    flags.update(log=log, tokenizer=tokenizer)
    result = report.summarize(workload) | {"assumptions": flags, "bad_line_count": skipped}
    print_result(as_json, result, report.describe(result))


def _check(flags: Mapping[str, Any]) -> None:
    for name, flag in _FLAGS.items():
        if (value := flags[name]) is not None and not flag.low <= value <= flag.high:
            option = report.flag_of(name)
            given, low, high = (report.spelled(name, one) for one in (value, flag.low, flag.high))
            raise UsageError(f"{option} is {given}", field=option, limit=f"{low} to {high}")
    if flags["kv_bits"] not in (8, 16, 32):
        raise UsageError(f"--kv-bits is {flags['kv_bits']}", field="--kv-bits", limit="8, 16 or 32")


def _read_log(log: str, tokenizer: str | None, flags: dict[str, Any]) -> tuple[ReuseCurve, int]:
    """Set the assumptions that a log replaces; return its curve and its number of bad lines."""
    source = click.get_current_context().get_parameter_source
    for name in report.FROM_LOG:
        if source(name) is not click.core.ParameterSource.DEFAULT:
            option = report.flag_of(name)
            raise UsageError(f"--log and {option} are mutually exclusive", field=option)
    traffic = traffic_of_log(log, tokenizer, limits.BLOCK_TOKENS_DEFAULT)
    flags.update(prompt_tokens=traffic.prompt_tokens, reuse=traffic.reuse, reuse_after=None)
    return traffic.kvorum, traffic.bad_line_count


def _sized_model(config: Checkpoint, flags: dict[str, Any]) -> Model:
    """Return the model on its GPUs, and fill in the assumptions that were not given."""
    gpu, weight_bytes, gpus = _GPUS[flags["gpu"]], describe(config).weight_bytes, 1
    while weight_bytes > _WEIGHTS_SHARE_MAX * gpus * gpu.memory_gb * 1e9:
        gpus *= 2
    gpus, tokens = flags["gpus"] or gpus, flags["prompt_tokens"]
    if weight_bytes > gpus * gpu.memory_gb * 1e9 and flags["prefill_rate"] is None:
        raise UsageError(
            f"the weights take about {weight_bytes / 1e9:.0f} GB, but the GPUs have "
            f"{gpus * gpu.memory_gb} GB",
            field="--gpus",
            hint="give more GPUs, or a measured --prefill-rate",
        )
    model = describe(config, flags["kv_bits"], gpus)
    for doubt in model.doubts:
        if doubt.is_fatal:
            raise UsageError(doubt.text, field="MODEL")
    flops = gpus * gpu.tflops * 1e12 * flags["gpu_utilization"]
    derived = {
        "gpus": gpus,
        "gpu_price": gpu.price,
        "prefill_rate": tokens * flops / model.prefill_flops(tokens),
        "kv_bytes_per_token": model.token_bytes,
        "engine_cache": max(int(_VLLM_MEMORY_SHARE * gpus * gpu.memory_gb * 1e9) - weight_bytes, 0),
    }
    flags.update({name: value for name, value in derived.items() if flags[name] is None})
    model = replace(model, token_bytes=flags["kv_bytes_per_token"])
    if not model.token_bytes + model.state_bytes(tokens):
        raise UsageError("the model has no KV", field="--kv-bytes-per-token", limit="above 0")
    return model


def _workload(model: Model, curve: ReuseCurve, flags: Mapping[str, Any]) -> Workload:
    tokens = flags["prompt_tokens"]
    prefill_s = tokens / flags["prefill_rate"]
    prompt_bytes = tokens * model.token_bytes + model.state_bytes(tokens)
    return Workload(
        model=model,
        gpus=flags["gpus"],
        prefill_s=prefill_s,
        link_bytes_per_s=flags["link_rate"],
        break_even=flags["break_even"],
        requests_per_s=flags["requests_per_s"],
        prompt_tokens=tokens,
        curve=curve,
        engine_cache_bytes=flags["engine_cache"],
        same_zone=flags["same_zone"],
        node_limit_bytes=flags["node_memory"],
        node_bytes_per_s=flags["node_rate"],
        prices=ZonePrices(
            cross_zone_price=flags["cross_zone_price"],
            gpu_price=flags["gpu_price"],
            prefill_bytes_per_s=max(prompt_bytes / prefill_s / flags["gpus"], 1),
        ),
        costs=CostSettings(
            compute_per_node_hour=flags["node_price"], storage_per_gib_hour=flags["memory_price"]
        ),
    )
