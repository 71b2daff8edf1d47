"""Goal: policies have the numbers of the wire; a lossy one needs a fingerprint that names it."""

from __future__ import annotations

import pytest

from kvorum.core.codecs import LOSSY
from kvorum.core.config.codec_policy import LOSSY_CLASSES, CodecPolicy, codec_policy_of
from kvorum.core.errors import InvalidArgumentError
from kvorum.v1 import namespace_pb2


def test_policy_numbers_match_the_wire_enum() -> None:
    for policy in CodecPolicy:
        assert policy.number == namespace_pb2.CodecPolicy.Value(f"CODEC_POLICY_{policy.name}")
        assert codec_policy_of(policy.number, "codec") is policy
        assert codec_policy_of(policy.value, "codec") is policy
        assert codec_policy_of(policy.name, "codec") is policy
        assert codec_policy_of(policy, "codec") is policy
    assert len(namespace_pb2.CodecPolicy.keys()) == len(CodecPolicy) + 1
    assert codec_policy_of(0, "codec") is CodecPolicy.RAW


def test_lossy_codec_class_is_the_lower_case_codec_name() -> None:
    assert {codec.value: codec.name.lower() for codec in LOSSY} == LOSSY_CLASSES


@pytest.mark.parametrize("value", [7, -1, "zip", "", None, 1.0, True])
def test_unknown_policy_is_rejected(value: object) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        codec_policy_of(value, "policy.codec")
    assert caught.value.field == "policy.codec"
