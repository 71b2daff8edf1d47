"""A part with a lossy codec is accepted only if the fingerprint names that codec.

Goal: a reader never gets lossy data without opting in.
Method: items of every codec under fingerprints of every class, one by one and as a plain batch.
"""

from __future__ import annotations

import struct
from dataclasses import replace

import pytest

from kvorum.core.config.codec_policy import LOSSY_CLASSES
from kvorum.core.errors import FingerprintError
from kvorum.node.engine.events.base import WriteItem
from kvorum.node.engine.handlers.validation import are_valid_single_parts, check_item
from kvorum.node.engine.index.namespaces import Namespace
from tests.unit.node.engine.prompts import item, record


def under(codec_class: str) -> Namespace:
    plain = record("n")
    fingerprint = replace(plain.fingerprint, codec_class=codec_class)
    return Namespace(replace(plain, fingerprint=fingerprint), 1)


def is_plain(namespace: Namespace, one: WriteItem) -> bool:
    packed = struct.pack(f"<{len(one.frame_crc32c)}I", *one.frame_crc32c)
    columns = zip(one._replace(frame_crc32c=packed), strict=True)
    return are_valid_single_parts(namespace, tuple((value,) for (value,) in columns))


@pytest.mark.parametrize("codec", range(7))
@pytest.mark.parametrize("codec_class", ["lossless", "int8", "mixed", "fp8", "other"])
def test_lossy_parts_need_a_fingerprint_that_names_them(codec: int, codec_class: str) -> None:
    namespace = under(codec_class)
    one = item("a", parts=namespace.parts)._replace(codec=codec)
    wanted = LOSSY_CLASSES.get(codec)
    if wanted in (None, codec_class):
        check_item(namespace, one)
        return
    with pytest.raises(FingerprintError) as caught:
        check_item(namespace, one)
    assert caught.value.field == "fingerprint.codec_class"
    assert caught.value.limit == wanted
    assert not is_plain(namespace, one)
