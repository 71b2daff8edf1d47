"""The assumptions of `kvorum plan`: their flags, limits and spellings."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvorum.autoscaler.cost import CostSettings
from kvorum.core import limits
from kvorum.core.config.zone_prices import GB
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.values import (
    parse_count,
    parse_duration,
    parse_link_rate,
    parse_number,
    parse_rate,
    parse_size,
    parse_unit_price,
    parsing_parts,
)
from kvorum.tools.errors import UsageError
from kvorum.tools.text import flag_of

POD_BYTES_MIN: Final = 640 << 20
"""The lowest memory limit that the chart accepts."""
FROM_LOG: Final = ("prompt_tokens", "reuse", "reuse_after")
"""The assumptions that a log replaces."""

_KV_TYPES: Final = {
    8: r"(?:fp|float|int)?8(?:_\w{3,8})?",
    16: r"(?:fp|float|bf|bfloat)?16|half",
    32: r"(?:fp|float)?32|float",
}


def format_percent(share: float) -> str:
    """Return a share in whole percent."""
    return f"{share:.0%}"


def format_rate(bytes_per_s: float) -> str:
    """Return a rate as a flag takes it."""
    if bytes_per_s >= 1_000 * GB:
        return f"{bytes_per_s / GB:.0f}GB/s"
    if bytes_per_s >= GB / 10:
        return f"{bytes_per_s / GB:.3g}GB/s"
    return f"{bytes_per_s / 1e6:.1f}MB/s"


def _format_share(share: float) -> str:
    return f"{100 * share:.4g}%"


def _format_size(size_bytes: float) -> str:
    """Return a size with enough digits to repeat a plan."""
    for power, unit in zip(range(5, 0, -1), ("PiB", "TiB", "GiB", "MiB", "KiB"), strict=True):
        if size_bytes >= 1_024**power:
            return f"{round(size_bytes / 1_024**power, 3):g}{unit}"
    return f"{size_bytes:.0f}"


def _parse_tokens(text: str, field: str) -> int:
    return round(parse_count(text, field, thousand=1_024))


def _parse_frequency(text: str, field: str) -> float:
    """Accept a count per second, or one such as "600/min"."""
    count, slash, unit = text.partition("/")
    with parsing_parts("number", text, "10, 2k or 600/min"):
        period_s = parse_duration(f"1{unit.strip()}", field) if slash else 1
        return parse_count(count, field) / period_s


def _parse_disks(text: str, field: str) -> int:
    """Accept a size, or a number of drives and their size, such as "2x3.84TB"."""
    if drives := re.fullmatch(r"\s*([0-9]{1,3})\s*[xX*](.+)", text):
        with parsing_parts("size", text, "2x3.84TB"):
            return int(drives[1]) * parse_size(drives[2], field)
    return parse_size(text, field)


def _parse_kv_bits(text: str, field: str) -> int | None:
    """Accept a number of bits, or a type as vLLM's `--kv-cache-dtype` names it."""
    name = text.strip().lower().removeprefix("torch.")
    if name == "auto":
        return None
    for bits, pattern in _KV_TYPES.items():
        if re.fullmatch(rf"(?:{pattern})(?:[- ]?bits?)?", name):
            return bits
    raise UsageError(f"{field} is {shown(text)}", field=field, limit="8, 16, 32, fp8 or bf16")


def _parse_hourly_price(text: str, field: str) -> float:
    return parse_unit_price(text, field, "hour|hr|h")


class _Kind(NamedTuple):
    """How a value is read, and written so that it can be read again."""

    name: str
    parse: type | Callable[[str, str], object]
    spell: Callable[[Any], str]
    hint: str = ""


_WHOLE: Final = _Kind("integer", int, str)
_BOOLEAN: Final = _Kind("boolean", bool, json.dumps)
_SHARE: Final = _Kind("number", parse_number, _format_share, "write a share as 0.5 or 50%")
_COUNT: Final = _Kind("number", parse_count, "{:g}".format)
_FREQUENCY: Final = _Kind("number", _parse_frequency, "{:g}".format)
_TOKENS: Final = _Kind("tokens", _parse_tokens, str)
_BITS: Final = _Kind("bits", _parse_kv_bits, str)
_SIZE: Final = _Kind("size", parse_size, _format_size)
_DISKS: Final = _Kind("size", _parse_disks, _format_size)
_RATE: Final = _Kind(
    "rate", parse_rate, format_rate, "write a rate with its unit, as 3GB/s or 100Gbit"
)
_LINK_RATE: Final = _Kind("rate", parse_link_rate, format_rate, _RATE.hint)
_DURATION: Final = _Kind("duration", parse_duration, "{:g}s".format)
_HOURLY: Final = _Kind("price", _parse_hourly_price, "{:g}".format)
_PER_GB: Final = _Kind("price", parse_unit_price, "{:g}".format)


class _Flag(NamedTuple):
    """An assumption. Without a default, it is derived from others."""

    kind: _Kind
    default: object
    low: float
    high: float
    help: str


_MODEL: Final = {
    "kv_bits": _Flag(
        _BITS, None, 8, 32, "Bits of a KV element, or a type such as fp8; by default the model's."
    ),
    "kv_bytes_per_token": _Flag(
        _SIZE, None, 0, 1 << 30, "KV per token of the full-attention layers, if known."
    ),
    "state_size": _Flag(
        _SIZE, None, 0, 1 << 40, "A prompt's window and recurrent state, if known."
    ),
    "weight_size": _Flag(_SIZE, None, 0, 1 << 50, "Size of the weights, if known."),
    "block_tokens": _Flag(
        _TOKENS, None, 1, 1 << 20, "Tokens of a cached block; by default the connector's."
    ),
}
_ENGINES: Final = {
    "gpus": _Flag(
        _WHOLE, None, 1, 1_024, "GPUs per engine; by default the weights fill up to 70%."
    ),
    "tensor_parallel": _Flag(
        _WHOLE, None, 1, 1_024, "Ranks that share a layer; by default an engine's GPUs on one host."
    ),
    "context_parallel": _Flag(
        _WHOLE, 1, 1, 1_024, "Ranks that divide the tokens: vLLM's decode context-parallel size."
    ),
    "engines": _Flag(
        _WHOLE, None, 1, 1_000_000, "Number of engines; by default they prefill half of the time."
    ),
    "gpu_price": _Flag(
        _HOURLY, None, 1e-6, 1e9, "Price of a GPU for an hour; the default depends on --gpu."
    ),
    "gpu_utilization": _Flag(
        _SHARE, None, 0.01, 1, "Share of peak FLOPS in prefill; by default 50%, 30% with experts."
    ),
    "prefill_rate": _Flag(_COUNT, None, 1, 1e9, "Tokens per second of one engine, if measured."),
    "engine_cache": _Flag(
        _SIZE, None, 0, 1 << 60, "Prefix cache of all engines; by default their free GPU memory."
    ),
    "running_requests": _Flag(_COUNT, "8", 1, 1e6, "Requests that one engine runs at a time."),
    "link_rate": _Flag(
        _LINK_RATE, "100Gbit", 1e6, 1e12, "The most that one engine fetches or stores."
    ),
    "break_even": _Flag(
        _BOOLEAN, True, 0, 1, "The connectors' option: skip fetches that cost more than prefill."
    ),
}
_TRAFFIC: Final = {
    "requests_per_s": _Flag(
        _FREQUENCY, None, 1e-6, 1e9, "Request rate of all engines; by default a log's, or 10."
    ),
    "prompt_tokens": _Flag(_TOKENS, "8k", 1, limits.PROMPT_TOKENS_MAX, "Mean length of a prompt."),
    "reuse": _Flag(_SHARE, "70%", 0, 1, "Share of prompt tokens that an earlier request had."),
    "reuse_after": _Flag(_DURATION, "2m", 1e-3, 1e9, "Mean time between two uses of a prefix."),
    "pinned_tokens": _Flag(
        _TOKENS, "32k", 0, 1 << 32, "Tokens of all pinned prefixes, which size the hosts' members."
    ),
    "sticky": _Flag(
        _SHARE, "85%", 0, 1, "Share of the reuse that a sticky router sends to the same engine."
    ),
    "same_zone": _Flag(
        _SHARE, None, 0, 1, "Share of the reuse within a zone; by default 90%, more if --sticky is."
    ),
}
_HOSTS: Final = {
    "host_gpus": _Flag(_WHOLE, 8, 1, 1_024, "GPUs of a host."),
    "host_memory": _Flag(
        _SIZE, None, 0, 1 << 50, "Spare memory of a GPU host; by default 64 GiB per GPU."
    ),
    "host_disk": _Flag(_DISKS, "0", 0, 1 << 50, "Spare disk space of a GPU host."),
    "host_cpus": _Flag(
        _COUNT, None, 0.1, 1_024, "CPUs of a host node; by default as many as its traffic needs."
    ),
    "local_rate": _Flag(
        _LINK_RATE,
        None,
        1e6,
        1e12,
        "A host node's rate of local stores; by default from --host-cpus and the model.",
    ),
    "remote_rate": _Flag(
        _LINK_RATE, None, 1e6, 1e12, "Its rate with other hosts; by default from --host-cpus."
    ),
    "cpu_price": _Flag(_HOURLY, 0.1, 0, 1e9, "Price of a CPU core for an hour, on any machine."),
}
_NODES: Final = {
    "shards": _Flag(
        _WHOLE,
        None,
        1,
        limits.SHARDS_MAX,
        "Number of shards, of three pods each; by default the best.",
    ),
    "node_memory": _Flag(
        _SIZE, "64Gi", POD_BYTES_MIN, 1 << 50, "Memory limit of a cache pod on its own node."
    ),
    "node_disk": _Flag(_DISKS, "0", 0, 1 << 50, "Disk space that such a pod can have."),
    "node_cpus": _Flag(_COUNT, "2", 0.1, 1_024, "CPUs of such a pod."),
    "node_price": _Flag(
        _HOURLY,
        None,
        0,
        1e9,
        "Price of such a pod for an hour, without memory; by default its CPUs'.",
    ),
    "memory_price": _Flag(
        _HOURLY,
        CostSettings().storage_per_gib_hour,
        0,
        1e9,
        "Price of 1 GiB of its memory for an hour.",
    ),
    "cross_zone_price": _Flag(_PER_GB, "0.02", 0, 1e9, "Price of 1 GB between zones."),
    "node_rate": _Flag(
        _LINK_RATE,
        None,
        1e6,
        1e12,
        "Network traffic of any cache pod, as `kvorum bench` measures it; by default by its CPUs.",
    ),
    "disk_rate": _Flag(
        _RATE, "3GB/s", 1e6, 1e12, "Rate of all disks of a host or a cache pod together."
    ),
    "compression": _Flag(
        _COUNT, "1", 1, 2, "Gain of the connectors' codec lossless: 1.4 for bf16, 1.1 for fp16."
    ),
    "disk_price": _Flag(_HOURLY, 0.0001, 0, 1e9, "Price of 1 GiB of disk for an hour."),
    "disk_writes_per_day": _Flag(
        _COUNT, "1", 1e-3, 1e6, "Endurance: how often a day a disk may be overwritten (DWPD)."
    ),
}
FLAGS: Final = _MODEL | _ENGINES | _TRAFFIC | _HOSTS | _NODES
_ZERO_OR_LARGE: Final = ("host_memory", "host_disk", "node_disk")


def spelled(name: str, value: object) -> str:
    """Return an assumption's value as its flag takes it."""
    return FLAGS[name].kind.spell(value) if name in FLAGS else shlex.quote(str(value))


def nearest_valid(name: str, value: float) -> float:
    """Return the closest value that an assumption's flag accepts."""
    flag = FLAGS[name]
    value = min(max(value, flag.low), flag.high)
    if name in _ZERO_OR_LARGE and value:
        return max(round(value), POD_BYTES_MIN)
    return value


def check_limits(flags: Mapping[str, Any]) -> None:
    """Raise `InvalidArgumentError` for an assumption that is out of range."""
    for name, flag in FLAGS.items():
        if (value := flags[name]) is not None and not flag.low <= value <= flag.high:
            option = flag_of(name)
            limit = f"{spelled(name, flag.low)} to {spelled(name, flag.high)}"
            raise InvalidArgumentError(
                f"{option} is {shown(value)}", field=option, limit=limit, hint=flag.kind.hint
            )
    for name in _ZERO_OR_LARGE:
        if 0 < (flags[name] or 0) < POD_BYTES_MIN:  # most likely a number without its unit
            option = flag_of(name)
            raise InvalidArgumentError(
                f"{option} is {shown(flags[name])}",
                field=option,
                limit=f"0, or at least {spelled(name, POD_BYTES_MIN)}",
            )
