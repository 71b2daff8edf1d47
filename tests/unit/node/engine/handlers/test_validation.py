"""Write items are validated against the namespace before anything is allocated."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.core import limits
from kvorum.core.errors import FingerprintError, InvalidArgumentError, TooLargeError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    NamespaceId,
    NamespaceRecord,
    Policy,
    WriteItem,
)
from kvorum.node.engine.events.blocks import ApplyNamespace, BeginWriteBatch, WriteSpan
from kvorum.node.engine.handlers.validation import check_item, check_keys
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record

GOOD = item("a", parts=2)
WRONG = [
    (GOOD._replace(key=b"short"), InvalidArgumentError, "block.key"),
    (GOOD._replace(parent=b"short"), InvalidArgumentError, "parent"),
    (GOOD._replace(parent=GOOD.key), InvalidArgumentError, "parent"),
    (GOOD._replace(index=-1), InvalidArgumentError, "index"),
    (GOOD._replace(index=limits.PROMPT_TOKENS_MAX), InvalidArgumentError, "index"),
    (GOOD._replace(slot=limits.SLOTS), InvalidArgumentError, "block.slot"),
    (GOOD._replace(slot=(GOOD.slot + 1) % limits.SLOTS), InvalidArgumentError, "block.slot"),
    (GOOD._replace(parts=3), FingerprintError, "items.parts"),
    (GOOD._replace(part=2), InvalidArgumentError, "items.part"),
    (GOOD._replace(part=-1), InvalidArgumentError, "items.part"),
    (GOOD._replace(frame_sizes=(), frame_crc32c=()), InvalidArgumentError, "items.frame_sizes"),
    (GOOD._replace(frame_crc32c=(1, 2)), InvalidArgumentError, "items.frame_sizes"),
    (GOOD._replace(frame_sizes=(0,)), InvalidArgumentError, "items.frame_sizes"),
    (GOOD._replace(frame_sizes=(-1,)), InvalidArgumentError, "items.frame_sizes"),
    (
        GOOD._replace(frame_sizes=(limits.PART_BYTES_MAX + 1,)),
        TooLargeError,
        "items.frame_sizes",
    ),
    (
        GOOD._replace(
            frame_sizes=(1,) * (limits.PART_FRAMES_MAX + 1),
            frame_crc32c=(1,) * (limits.PART_FRAMES_MAX + 1),
        ),
        TooLargeError,
        "items.frame_sizes",
    ),
]


@pytest.mark.parametrize(("wrong", "error", "field"), WRONG)
def test_invalid_item_is_refused_with_its_error_type_and_field(
    wrong: WriteItem, error: type[InvalidArgumentError], field: str
) -> None:
    namespace = Namespace(record("chat", 2), 1)
    check_item(namespace, GOOD)
    with pytest.raises(error) as caught:
        check_item(namespace, wrong)
    assert type(caught.value) is error
    assert caught.value.field == field


def test_invalid_item_does_not_affect_the_rest_of_a_batch() -> None:
    engine = Engine(EngineSettings(capacity_bytes=16 * PAGE))
    engine.handle(ApplyNamespace(record("chat", 2)), 0)
    items = (GOOD, *(wrong for wrong, _, _ in WRONG), GOOD._replace(part=1))
    event = BeginWriteBatch(
        NamespaceId("t", "chat"), fingerprint(2).digest(), "w", Condition.IF_ABSENT, items
    )
    answers = engine.handle(event, 0)[0].answers
    assert len(answers) == len(items)
    assert [isinstance(answer, WriteSpan) for answer in answers] == [
        True,
        *(False for _ in WRONG),
        True,
    ]
    assert engine.status().used_bytes == 2 * PAGE


def test_parts_of_one_block_must_agree_on_its_index() -> None:
    engine = Engine(EngineSettings(capacity_bytes=16 * PAGE))
    engine.handle(ApplyNamespace(record("chat", 2)), 0)
    first, other = item("ab", 0, 2), item("ab", 1, 2)._replace(index=2)
    event = BeginWriteBatch(
        NamespaceId("t", "chat"), fingerprint(2).digest(), "w", Condition.IF_ABSENT, (first, other)
    )
    granted, refused = engine.handle(event, 0)[0].answers
    assert isinstance(granted, WriteSpan)
    assert isinstance(refused, InvalidArgumentError)
    assert refused.field == "items.index"


def test_fixed_layout_requires_exact_frame_count_and_sizes() -> None:
    shaped = replace(
        fingerprint(), layout="LKHTD", kv_dtype="float16", layers=4, kv_heads=2, head_size=8
    )
    definition = NamespaceRecord(NamespaceId("t", "n"), shaped, Policy(1), 1)
    namespace = Namespace(definition, 1)
    frame_bytes = 2 * 2 * shaped.block_tokens * 8 * 2
    good = item("a", frame_sizes=(frame_bytes,) * 4, frame_crc32c=(1,) * 4)
    check_item(namespace, good)
    for sizes in ((frame_bytes,) * 3, (frame_bytes - 1,) + (frame_bytes,) * 3):
        wrong = good._replace(frame_sizes=sizes, frame_crc32c=(1,) * len(sizes))
        with pytest.raises(FingerprintError):
            check_item(namespace, wrong)


def test_layout_with_more_layers_than_the_frame_limit_refuses_items() -> None:
    deep = replace(fingerprint(), layout="LKHTD", kv_dtype="int8", layers=2**32 - 1)
    namespace = Namespace(NamespaceRecord(NamespaceId("t", "n"), deep, Policy(1), 1), 1)
    frames = limits.PART_FRAMES_MAX
    frame_bytes = 2 * deep.block_tokens
    one = item("a", frame_sizes=(frame_bytes,) * frames, frame_crc32c=(1,) * frames)
    with pytest.raises(FingerprintError):
        check_item(namespace, one)


def test_key_count_and_key_length_are_checked() -> None:
    check_keys([key_of("a")] * 3, 3)
    with pytest.raises(TooLargeError):
        check_keys([key_of("a")] * 4, 3)
    with pytest.raises(InvalidArgumentError):
        check_keys([b"x" * 63], 3)
