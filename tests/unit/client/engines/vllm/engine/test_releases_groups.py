"""The kinds of vLLM's KV cache groups."""

import pytest

from kvorum.client.engines.vllm.engine import releases


@pytest.mark.parametrize(
    ("name", "base", "kind"),
    [
        ("NVFP4AttentionSpec", "AttentionSpec", "AttentionSpec"),
        ("HiddenStateCacheSpec", "AttentionSpec", "HiddenStateCacheSpec"),
        ("MambaSpec", "KVCacheSpec", "MambaSpec"),
    ],
)
def test_a_subclass_of_attention_counts_as_attention(name, base, kind):
    assert releases._spec_name(type(name, (type(base, (), {}),), {})()) == kind
