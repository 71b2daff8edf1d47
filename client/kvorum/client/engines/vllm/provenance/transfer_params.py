"""Finds the keys of a request's `kv_transfer_params` that may change its KV.

vLLM passes that object on to its model runner, and its block hashes do not cover it. For example,
`mrope_position_delta` shifts every position. So a key is harmless only if it is listed here.
"""

from __future__ import annotations

from typing import Final

from kvorum.client.engines.shared.audit.sampler import REQUEST_KEY
from kvorum.client.engines.vllm.interfaces import Request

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
    "LMCache": "cached_token_stats disagg_spec ret_first_tok",
    "Dynamo": "kv_hint router_hint",
}
"""These say where KV is sent or loaded from. What another connector loads is marked as foreign."""
_HARMLESS: Final = frozenset(" ".join(_HARMLESS_BY_READER.values()).split())
_LMCACHE_PREFIX: Final = "lmcache."
_POSITION_DELTA: Final = "mrope_position_delta"
_NAME_CHARS_MAX: Final = 64


def unknown_param(request: Request) -> str | None:
    """Return the first key that may change a request's KV, shortened and quoted for the log."""
    params = request.kv_transfer_params
    if not isinstance(params, dict):  # vLLM's runner ignores it
        return None
    for key, value in params.items():
        name = str(key)
        if name in _HARMLESS or name.startswith(_LMCACHE_PREFIX):
            continue
        # A prefill engine reports the delta. A decode engine that has the media ignores it.
        is_ignored = request.mm_features and params.get("do_remote_prefill")
        if name == _POSITION_DELTA and (value in (None, 0) or is_ignored):
            continue
        return ascii(name[:_NAME_CHARS_MAX])
    return None
