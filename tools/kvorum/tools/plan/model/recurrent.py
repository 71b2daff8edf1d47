"""The state and weights of one recurrent layer, with the state as vLLM keeps it."""

from __future__ import annotations

from typing import NamedTuple

from kvorum.tools.plan.model.config import Config, UnknownShapeError


class Recurrent(NamedTuple):
    """One layer's sizes, over all ranks."""

    parameters: int
    state_bytes: int


def recurrent_of(config: Config) -> Recurrent:
    """Return the sizes of a recurrent layer, of the kind that the configuration's keys show."""
    if config.get("linear_attn_config.head_dim", "linear_head_dim"):
        return _kimi_delta(config)
    if config.get("linear_key_head_dim"):
        return _gated_delta(config)
    if kernel := config.count("conv_L_cache", default=0):  # LFM2
        return Recurrent(4 * config.hidden**2, _convolution_bytes(config.hidden, kernel))
    if config.get("mamba_dt_rank"):
        return _mamba(config)
    if config.get("mamba_d_state", "ssm_state_size"):
        return _mamba2(config)
    raise UnknownShapeError(
        "its recurrent layers have neither mamba_d_state nor linear_key_head_dim"
    )


def _convolution_bytes(width: int, kernel: int) -> int:
    return 2 * width * (kernel - 1)


def _element_bytes(config: Config) -> int:
    return 4 if config.get("mamba_ssm_dtype", "mamba_ssm_cache_dtype") == "float32" else 2


def _kimi_delta(config: Config) -> Recurrent:
    count, hidden, section = config.count, config.hidden, "linear_attn_config"
    size = count(f"{section}.head_dim", "linear_head_dim")
    inner = size * count(f"{section}.num_heads", "linear_num_heads")
    kernel = count(f"{section}.short_conv_kernel_size", "linear_conv_kernel_dim", default=4)
    low_rank_gate = size * (hidden + inner)
    output_gate = hidden * inner if config.get(f"{section}.use_full_rank_gate") else low_rank_gate
    state_bytes = _convolution_bytes(3 * inner, kernel) + 4 * inner * size
    return Recurrent(4 * hidden * inner + low_rank_gate + output_gate, state_bytes)


def _gated_delta(config: Config) -> Recurrent:
    count = config.count
    key = count("linear_key_head_dim")
    heads = count("linear_num_value_heads")
    inner = heads * count("linear_value_head_dim")
    width = inner + 2 * key * count("linear_num_key_heads")
    kernel = count("linear_conv_kernel_dim", default=4)
    state_bytes = _convolution_bytes(width, kernel) + inner * key * _element_bytes(config)
    return Recurrent(config.hidden * (width + 2 * inner + 2 * heads) + width * kernel, state_bytes)


def _mamba(config: Config) -> Recurrent:
    count, hidden = config.count, config.hidden
    size, inner = count("mamba_d_state"), count("mamba_expand") * hidden
    state_bytes = _convolution_bytes(inner, count("mamba_d_conv", default=4))
    state_bytes += inner * size * _element_bytes(config)
    step_rank = hidden // 16  # the default of mamba_dt_rank, which may be "auto"
    return Recurrent(inner * (3 * hidden + 2 * step_rank + 3 * size), state_bytes)


def _mamba2(config: Config) -> Recurrent:
    count, hidden = config.count, config.hidden
    size = count("mamba_d_state", "ssm_state_size")
    if head := count("mamba_head_dim", default=0):
        inner = head * count("mamba_num_heads")
    else:
        inner = count("mamba_d_ssm", default=0) or count("mamba_expand") * hidden
    config.skip("expand", "mamba_expand", "mamba_n_heads", "mamba_d_head")  # they repeat `inner`
    width = inner + 2 * size * count("mamba_n_groups", "n_groups")
    state_bytes = _convolution_bytes(width, count("mamba_d_conv", "conv_kernel", default=4))
    state_bytes += inner * size * _element_bytes(config)
    return Recurrent(hidden * (width + 2 * inner), state_bytes)
