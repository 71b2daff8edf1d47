"""Traces of block hashes give the figures of the prompts that they were made from."""

import io
import json
from random import Random

import pytest

from kvorum.client.prompts.analysis import analyze


def run(records, **options):
    text = "".join(json.dumps(record) + "\n" for record in records)
    return analyze(io.BytesIO(text.encode()), **options)


def trace(length, ids, **fields):
    return {"input_length": length, "hash_ids": ids, **fields}


def prompts(step):
    """Return token ids of prompts that fork at multiples of `step`, with few distinct runs."""
    dice = Random(1)
    runs = ([dice.randrange(2) for _ in range(dice.randrange(1, 7))] for _ in range(40))
    return [[token for token in one for _ in range(step)] for one in runs]


@pytest.mark.parametrize("is_chained", [True, False])
@pytest.mark.parametrize(
    ("id_tokens", "block_tokens"), [(128, 32), (16, 32), (64, 64), (48, 32), (48, 128)]
)
def test_a_trace_equals_its_prompts(id_tokens, block_tokens, is_chained):
    def ids(prompt):
        ends = range(id_tokens, len(prompt) + 1, id_tokens)
        return [hash(tuple(prompt[:end])) if is_chained else prompt[end - 1] for end in ends]

    texts = prompts(id_tokens)
    expected = run([{"prompt": one} for one in texts], block_tokens=block_tokens)
    found = run([trace(len(one), ids(one)) for one in texts], block_tokens=block_tokens)
    assert expected.current.tokens > 0
    assert (found.tokens, found.current) == (expected.tokens, expected.current)
    assert (found.hashed_requests, found.reordered, found.causes) == (40, found.current, [])
    assert f"of {id_tokens} tokens" in found.notes[0]


@pytest.mark.parametrize(
    ("first", "second", "reused", "cache"),
    [
        (trace(1_000, [1, 2]), trace(1_000, [1, 2]), 896, 896),
        (trace(1_000, [1, 2]), trace(1_500, [1, 3, 4]), 512, 512),
        (trace(600, [1, 2]), trace(1_000, [1, 2]), 512, 512),
        (trace(300, [1]), trace(300, [1]), 256, 256),
        (trace(700, [*range(10)]), trace(760, [*range(11)]), 640, 640),
    ],
    ids=["repeat", "next turn", "other length", "only id", "no partial id"],
)
def test_a_partial_id_hits_only_as_an_exact_repeat(first, second, reused, cache):
    found = run([first, second]).current
    assert (found.tokens, found.cache_tokens[100]) == (reused, cache)


@pytest.mark.parametrize(
    "ids", [["a", "b"], [-1, 1 << 64], [1 << 63, 0], [1.0, 2.0], "[1, 2]"], ids=str
)
def test_ids_and_lengths_have_several_spellings(ids):
    assert run([trace(1_024, ids), trace("1024", ids), trace(1_024.0, ids)]).current.tokens == 2_048


def test_a_stated_block_size_replaces_the_inferred_one():
    found = run([trace(700, [1, n], block_size=384) for n in (2, 3)])
    assert found.current.tokens == 384


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (trace(5_000, [1, 2]), "5000 tokens need 10 hash_ids of 512 tokens, found 2"),
        ({"hash_ids": [1]}, "input_length is missing"),
        (trace(-1, [1]), "input_length is -1"),
        (trace(10**400, [1]), "input_length is an integer"),
        (trace(512, [[1]]), "expected a list of numbers or strings"),
        (trace(512, None), "expected a list of numbers or strings"),
    ],
    ids=range(6),
)
def test_a_record_that_does_not_fit_is_reported(record, reason):
    found = run([record, trace(1_024, [1, 2]), trace(1_500, [1, 2, 3])])
    assert (found.requests, found.current.tokens, found.bad_lines[0].line) == (2, 1_024, 1)
    assert reason in found.bad_lines[0].reason


def test_only_the_text_of_a_mixed_log_is_reordered():
    rules = "Answer politely and cite the policy. " * 100
    texts = [{"prompt": f"Time: 10:00:0{n}\n{rules}"} for n in range(3)]
    alone, mixed = run(texts), run([trace(1_024, [1, 2]), *texts, trace(1_024, [1, 3])])
    assert mixed.current.tokens == alone.current.tokens + 512
    assert mixed.reordered.tokens == alone.reordered.tokens + 512 > mixed.current.tokens
    assert mixed.causes[0].lost_tokens == alone.causes[0].lost_tokens
    assert "in 2 of the requests" in mixed.notes[0]
