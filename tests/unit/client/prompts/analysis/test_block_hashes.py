"""Traces of block hashes give the figures of the prompts that they were made from."""

import gzip
import io
import json
from random import Random

import pytest

from kvorum.client.prompts.analysis import analyze
from kvorum.client.prompts.analysis.log import read_log
from kvorum.core.errors import InvalidArgumentError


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


def dynamo(ids, at_ms=0, **fields):
    replay = {"trace_block_size": 128, "input_length": 128 * len(ids), "input_sequence_hashes": ids}
    request = {"request_received_ms": 1_790_000_000_000 + at_ms, "replay": replay}
    event = {"schema": "dynamo.request.trace.v1", "event_type": "request_end", "request": request}
    return event | fields


def call(ids, t=0, model="m"):
    return {"t": t, "type": "s", "model": model, "in": 128 * len(ids) + 5, "hash_ids": ids}


def subagent(t, *requests):
    return {"t": t, "type": "subagent", "requests": requests}


def session(*requests, **fields):
    return {"id": "s", "block_size": 128, "requests": requests, **fields}


def test_dynamos_trace_has_one_request_for_each_request_end():
    others = [
        dynamo([], event_type=kind) for kind in ("tool_end", "request_payload", "router_selection")
    ]
    wrapped = {"timestamp": 9, "event": dynamo([1 << 63, 2, 3], 500)}
    found = run([wrapped, *others, dynamo([1 << 63, 2])])
    assert (found.requests, found.bad_lines) == (2, [])
    assert (found.current.tokens, found.requests_per_s) == (256, 2)
    with pytest.raises(InvalidArgumentError, match="request_end"):
        run(others)


@pytest.mark.parametrize(("scope", "blocks"), [(None, 2), ("local", 2), ("global", 5)])
def test_ids_are_shared_within_their_scope_and_model(scope, blocks):
    one = session(call([1]), subagent(1, call([1, 2], 1), call([1], 2, "small")))
    found = run([one | {"hash_id_scope": scope} if scope else one] * 2)
    assert (found.models, found.bad_lines) == ({"m": 4, "small": 2}, [])
    assert found.current.tokens == 128 * blocks


@pytest.mark.parametrize(("start", "rate"), [(0, None), (1, 1)])
def test_sessions_have_a_rate_only_on_a_common_clock(start, rate):
    found = run(session(call([1], t), call([1], t + 2)) for t in (0, start))
    assert found.requests_per_s == rate
    assert ("no request rate" in found.notes[0]) == (rate is None)


def test_tokens_of_a_session_without_ids_miss_and_take_space():
    short, surplus = call([1]) | {"in": 384}, call([1, 2, 3]) | {"in": 128}
    found = run([session(short, {"t": 0, "in": 256}, short, surplus, call([1, 2]))])
    assert (found.requests, found.current.tokens, found.current.cache_tokens[100]) == (5, 384, 384)
    assert found.notes[0].startswith("3 of the requests have too few hash_ids")


@pytest.mark.parametrize("times", [(10, 12, 13), (0, 2, 1)], ids=["absolute", "relative"])
def test_a_subagents_times_count_from_the_session_or_from_its_own_start(times):
    inner = subagent(times[1], call([3], times[2]))
    data = json.dumps(session(call([1]), subagent(10, call([2], times[0]), inner), call([4], 11)))
    assert [one.time for one in read_log(io.BytesIO(data.encode()))] == [0, 10_000, 13_000, 11_000]


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (dynamo([1], schema="dynamo.request.trace.v2"), "expected dynamo.request.trace.v1"),
        (dynamo([1], request={"input_tokens": 9}), "request.replay is missing"),
        (dynamo([None]), "input_sequence_hashes is"),
        (session(call([1]), hash_id_scope="file"), "expected local or global"),
        (session(call([1]), block_size=0), "block_size is 0"),
        (session(7, hash_id_scope="local"), "requests[0] is 7"),
        (session(subagent(0, {"t": 0})), "requests[0].requests[0]: in is missing"),
        (session(call([1], "n/a")), "requests[0].t is 'n/a'"),
    ],
    ids=range(8),
)
def test_an_invalid_record_of_an_agent_trace_is_reported(record, reason):
    found = run([dynamo([1]), record])
    assert (found.requests, [one.line for one in found.bad_lines]) == (1, [2])
    assert reason in found.bad_lines[0].reason


def test_a_directory_is_read_file_by_file(tmp_path):
    with pytest.raises(InvalidArgumentError, match="has no log"):
        analyze(tmp_path)
    data = json.dumps(session(call([1]), call([1, 2], 1)), indent=1)
    (tmp_path / "a.json").write_text(data[:-20])
    (tmp_path / "b.json").write_text(data, "utf-16")
    (tmp_path / "c.json.gz").write_bytes(gzip.compress(data.encode()))
    for name in ("README.md", "._b.json"):
        (tmp_path / name).write_text("Not a log.")
    found = analyze(tmp_path)
    assert (found.requests, found.current.tokens, found.bad_line_count) == (4, 256, 1)
    assert found.bad_lines[0].reason.startswith("in a.json: ")
