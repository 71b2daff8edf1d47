"""Salted hashes differ from vLLM's own, which the KV events can derive from them."""

import pytest

from kvorum.client.engines.vllm.provenance.origins import UNKNOWN, Origin, Origins, salt_hashes
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, lora


def last_bits(block_hash):
    return int.from_bytes(block_hash[-8:])


@pytest.mark.parametrize("convert", [bytes, last_bits])
def test_the_salt_can_be_removed_from_both_formats(convert):
    tokens = list(range(4 * PAGE_TOKENS))
    plain, salted = FakeRequest(tokens), FakeRequest(tokens[:20])
    salt_hashes(salted, "earlier")
    salt_hashes(salted, "salt")
    salted.append_output_token_ids(tokens[20:])
    hashes, expected = (list(map(convert, request.block_hashes)) for request in (salted, plain))
    assert not set(hashes) & set(expected)
    assert Origin("", "salt").unsalted(hashes) == expected


def test_only_a_change_of_the_adapter_makes_it_unknown():
    origins = Origins()
    origins.get(lora("a"), "first")
    origins.get(lora("b"), "second").is_valid = False
    origins.invalidate_all()
    assert [origins.adapter_of(name) for name in ("a", "b", None)] == ["first", UNKNOWN, ""]
