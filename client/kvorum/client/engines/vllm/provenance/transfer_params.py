"""Reads a request's `kv_transfer_params`: the keys that may change its KV, and its limits.

vLLM passes that object on to its model runner, and its block hashes do not cover it. For example,
`mrope_position_delta` shifts every position. So a key is harmless only if it is listed here.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum.client.engines.shared.audit.sampler import REQUEST_KEY
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.core import limits

UNLIMITED: Final = 1 << 40
"""More tokens than any request has."""

_HARMLESS_BY_READER: Final = {
    "Kvorum": f"kvorum {REQUEST_KEY}",
    "vLLM": "do_remote_decode do_remote_prefill kv_checksums prompt_token_ids "
    "remote_prefill_cached_tokens",
    "vLLM's offload": "kv_load_tiers max_load_tokens max_offload_tokens remote_decoder "
    "remote_kv_source remote_prefiller",
    "vLLM's hidden states": "hidden_states_path include_output_tokens",
    "NIXL": "_p_side_truncated _remote_blocks_processed dcp_size pp_size remote_block_ids "
    "remote_block_size remote_blocks_expiry_time remote_engine_id remote_host "
    "remote_lease_extension remote_num_tokens remote_port remote_registration_generation "
    "remote_request_id tp_size transfer_id transfer_mode",
    "Mooncake": "remote_bootstrap_addr",
    "MoRIIO": "is_request_leader remote_dp_rank remote_dp_rank_override remote_dp_size "
    "remote_dp_size_local remote_handshake_port remote_hosts remote_notify_port remote_tp_size",
    # Not all of its keys: `lmcache.token_drop` rewrites a request's pages.
    "LMCache": "cached_token_stats disagg_spec ret_first_tok lmcache.max_offload_tokens "
    "lmcache.skip_load lmcache.skip_save",
    "Dynamo": "kv_hint router_hint",
}
"""Each is either part of `TransferLimits`, or tells another connector where to send or load KV.

What another connector loads is marked as foreign.
"""
_HARMLESS: Final = frozenset(" ".join(_HARMLESS_BY_READER.values()).split())
_TAG_PREFIX: Final = "lmcache.tag."
_SAVE_CAPS: Final = ("max_offload_tokens", "lmcache.max_offload_tokens")
_LOAD_CAP: Final = "max_load_tokens"
_MEDIA: Final = ("STORAGE", "CPU")
_LOCALITIES: Final = ("REMOTE", "LOCAL")
"""The values in `kv_load_tiers`. The first of each describes the cluster."""
_POSITION_DELTA: Final = "mrope_position_delta"
_NAME_CHARS_MAX: Final = 64


class TransferLimits(NamedTuple):
    """What a caller allows. The caps are whole blocks, so that both formats round them equally.

    Attributes:
        save_tokens: the leading tokens that may be saved.
        load_tokens: the tokens that may be loaded beyond vLLM's own hit.
        allows_cluster: False if none of those may come from the cluster.
        tags: only requests with equal ones share KV through the cluster.
        error: why nothing is saved.
    """

    save_tokens: int = UNLIMITED
    load_tokens: int = UNLIMITED
    allows_cluster: bool = True
    tags: tuple[tuple[str, str], ...] = ()
    error: str | None = None


def params_of(request: Request) -> dict[Any, Any]:
    """Return a request's parameters; none if they are not an object."""
    params = request.kv_transfer_params
    return params if isinstance(params, dict) else {}


def xargs_of(request: Request) -> dict[Any, Any]:
    """Return a request's `vllm_xargs`, which vLLM passes on as `extra_args`."""
    xargs = request.sampling_params and request.sampling_params.extra_args
    return xargs if isinstance(xargs, dict) else {}


def unknown_param(request: Request) -> str | None:
    """Return the first key that may change a request's KV, shortened and quoted for the log."""
    params = params_of(request)
    for key, value in params.items():
        name = str(key)
        if name in _HARMLESS or name.startswith(_TAG_PREFIX):
            continue
        # A prefill engine reports the delta. A decode engine that has the media ignores it.
        is_ignored = request.mm_features and params.get("do_remote_prefill")
        if name == _POSITION_DELTA and (value in (None, 0) or is_ignored):
            continue
        return ascii(name[:_NAME_CHARS_MAX])
    return None


def transfer_limits(request: Request) -> TransferLimits:
    """Read the limits of any values. An invalid limit of loads is ignored, as vLLM does."""
    params = params_of(request)
    save_tokens = 0 if params.get("lmcache.skip_save") else UNLIMITED
    error = None
    for name in _SAVE_CAPS:
        cap = _parse_cap(params.get(name))
        if cap is None:  # its caller may have meant to keep something out of the cache
            error = f"not saved, because {name} is not a whole number of at least 0"
        save_tokens = min(save_tokens, cap or 0)
    load_tokens = 0 if params.get("lmcache.skip_load") else _parse_cap(params.get(_LOAD_CAP))
    tags = [(str(key), str(params[key])) for key in params if str(key).startswith(_TAG_PREFIX)]
    return TransferLimits(
        save_tokens,
        UNLIMITED if load_tokens is None else load_tokens,
        _allows_cluster(params.get("kv_load_tiers")),
        tuple(sorted(tags)),
        error,
    )


def drop_invalid_params(request: Request) -> None:
    """Remove parameters that are not an object. They would stop vLLM's scheduler."""
    if not isinstance(request.kv_transfer_params, dict):
        request.kv_transfer_params = None


def _parse_cap(value: object) -> int | None:
    """Return a cap in whole blocks; None if it is invalid."""
    if value is None:
        return UNLIMITED
    if isinstance(value, float) and value.is_integer():  # protobuf's Struct has no integers
        value = int(value)
    if type(value) is not int or value < 0:
        return None
    return min(value - value % limits.BLOCK_TOKENS_DEFAULT, UNLIMITED)


def _allows_cluster(tiers: object) -> bool:
    """Apply `kv_load_tiers` like vLLM's offload, which skips the entries that are invalid."""
    if not isinstance(tiers, list):
        return True
    matches = []
    for entry in tiers:
        if not isinstance(entry, dict):
            continue
        medium = _choice(entry.get("medium"), _MEDIA)
        locality = _choice(entry.get("locality"), _LOCALITIES)
        if medium and locality:
            matches.append(medium == _MEDIA[0] and locality == _LOCALITIES[0])
    if tiers and not matches:
        return True
    return any(matches)


def _choice(value: object, names: tuple[str, ...]) -> str | None:
    """Return the name that a value selects: the first for None, and None if it is invalid."""
    if value is None:
        return names[0]
    name = value.upper() if isinstance(value, str) else None
    return name if name in names else None
