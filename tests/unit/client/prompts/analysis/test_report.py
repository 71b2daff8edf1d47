"""`analyze` on small logs: against a brute-force cache, and with common causes of misses."""

import gzip
import io
import json
import uuid
from collections import OrderedDict
from decimal import Decimal
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.client.prompts.analysis import analyze, log, report, scan, tokens
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.pricing import PriceList

TEXTS = Path(__file__).parents[5] / "bench" / "texts"
RULES = "".join(f"Rule {number}: answer politely and cite the policy. " for number in range(60))
TOOLS = [
    {"type": "function", "function": {"name": name, "description": f"{name} things. " * 30}}
    for name in ("find", "read", "write", "undo")
]


def lines(bodies):
    return "".join(json.dumps(body, ensure_ascii=False) + "\n" for body in bodies)


def run(bodies, **options):
    return run_bytes(lines(bodies).encode(), **options)


def run_bytes(data, **options):
    return analyze(io.BytesIO(data), **{"block_tokens": 16, **options})


def chat(system, *turns, **fields):
    roles = ("user", "assistant")
    messages = [{"role": roles[at % 2], "content": text} for at, text in enumerate(turns)]
    return {"model": "m", "messages": [{"role": "system", "content": system}, *messages], **fields}


def lru_hits(prompts, block_tokens, capacity):
    """Return each prompt's hits in a cache that holds its keys in a list."""
    cache, hits = OrderedDict(), []
    for model, ids in prompts:
        keys = [(model, *ids[:end]) for end in range(block_tokens, len(ids) + 1, block_tokens)]
        hits.append(next((at for at, key in enumerate(keys) if key not in cache), len(keys)))
        for key in reversed(keys):
            cache[key] = None
            cache.move_to_end(key)
        while len(cache) > capacity:
            cache.popitem(last=False)
    return [count * block_tokens for count in hits]


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(st.sampled_from("ab"), st.lists(st.integers(0, 1), min_size=1, max_size=8)),
        min_size=1,
        max_size=25,
    ),
    st.integers(1, 3),
)
def test_reuse_cache_size_and_money_equal_those_of_a_real_cache(prompts, block_tokens):
    prices = PriceList(Decimal("0.3"), base_tokens=2, step_tokens=1, steps_end_tokens=5)
    bodies = [{"model": model, "prompt": ids} for model, ids in prompts]
    found = run(bodies, block_tokens=block_tokens, prices=prices)
    hits = lru_hits(prompts, block_tokens, 1_000)
    assert found.tokens == sum(len(ids) for _, ids in prompts)
    assert (found.current.tokens, found.current.requests) == (sum(hits), sum(map(bool, hits)))
    assert found.current.saved == sum(prices.list_cost(n) - prices.cached_cost(n) for n in hits)
    for percent, size in found.current.cache_tokens.items():
        smallest = next(
            blocks
            for blocks in range(1_000)
            if 100 * sum(lru_hits(prompts, block_tokens, blocks)) >= percent * sum(hits)
        )
        assert size == smallest * block_tokens


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("timestamp", lambda n: f"Current time: 2025-03-01T10:{n:02}:00Z\n"),
        ("timestamp", lambda n: f"现在是2025年3月{n + 1}日。"),
        ("uuid", lambda n: f"Trace {uuid.UUID(int=n)}. "),
        ("user", lambda n: f"You are talking to {chr(65 + n)}lice. "),
        ("id", lambda n: f"session_id={n}\n"),
        ("text", lambda n: f"The weather is {chr(97 + n)}ine.\n"),
    ],
    ids=range(6),
)
def test_a_value_before_the_system_text_is_found_and_moved(kind, value):
    broken = run(chat(value(n) + RULES, f"Question {n}?") for n in range(20))
    fixed = run(chat(RULES, f"Question {n}? {value(n)}") for n in range(20))
    assert broken.current.tokens <= 19 * 16
    assert broken.reordered.tokens == fixed.current.tokens > 0.8 * fixed.tokens
    (cause,) = broken.causes
    assert (cause.kind, cause.place) == (kind, "messages[0] (system), line 1")
    assert (cause.requests, cause.fixed_by_reordering) == (19, True)
    assert cause.lost_tokens == broken.reordered.tokens - broken.current.tokens
    assert cause.examples == [(1, value(0).strip()), (2, value(1).strip())]
    assert (fixed.causes, fixed.reordered) == ([], fixed.current)


def test_the_value_that_changes_is_blamed_and_not_one_that_repeats():
    bodies = (chat(f"Name: {n % 2}\nTime: 10:00:{n:02}\n{RULES}", "Hi") for n in range(30))
    cause = run(bodies).causes[0]
    assert (cause.kind, cause.place) == ("timestamp", "messages[0] (system), line 2")


def test_a_timestamp_is_found_in_text_without_punctuation():
    found = run(chat(f"2025-03-01 10:00:{n:02} {'word ' * 500}", "Hi") for n in range(10))
    assert found.causes[0].kind == "timestamp"
    assert found.reordered.tokens > 0.85 * found.tokens


def test_a_document_or_image_before_the_instructions_is_moved():
    def image(n):
        return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{n}"}}

    def code(n):
        return "".join(f"int f{n}_{at}() {{\n}}\n" for at in range(n + 1)) + f"// {n}\n"

    for kind, first in (("media", image), ("text", lambda n: {"type": "text", "text": code(n)})):
        contents = ([first(n), {"type": "text", "text": RULES}] for n in range(8))
        found = run({"messages": [{"role": "user", "content": one}]} for one in contents)
        assert (found.current.tokens, found.causes[0].kind) == (0, kind)
        assert found.reordered.tokens >= 7 * 600


def test_reordered_tools_are_found_and_a_fixed_order_is_no_cause():
    draws = Random(1)
    shuffled = run(chat(RULES, f"{n}?", tools=draws.sample(TOOLS, 4)) for n in range(12))
    fixed = run(chat(RULES, f"{n}?", tools=TOOLS) for n in range(12))
    assert [cause.kind for cause in shuffled.causes] == ["tool_order"]
    assert shuffled.current.tokens < shuffled.reordered.tokens == fixed.current.tokens
    assert fixed.causes == []


def test_changing_tools_are_a_cause_that_reordering_does_not_fix():
    found = run(chat(RULES, "Hi", tools=[{"name": f"tool{n}"}]) for n in range(5))
    assert [(one.kind, one.fixed_by_reordering) for one in found.causes] == [("tool_set", False)]
    assert found.reordered.tokens == 0


def turns(count):
    return [
        f"Turn {n} is about {chr(97 + n) * 3} and many other things. " * 5 for n in range(count)
    ]


def test_a_conversation_is_reused_once_its_timestamp_is_behind_it():
    broken = run(chat(f"Time: 10:00:{n:02}\n{RULES}", *turns(2 * n + 1)) for n in range(8))
    assert (
        broken.reordered.tokens
        == run(chat(RULES, *turns(2 * n + 1)) for n in range(8)).current.tokens
    )


def test_turns_are_never_reordered():
    found = run(chat("Be brief.", *turns(2 * n + 5)[2 * n :]) for n in range(8))
    assert found.reordered.tokens == found.current.tokens == 0
    assert [(one.kind, one.fixed_by_reordering) for one in found.causes] == [("history", False)]


@pytest.mark.parametrize("name", ["model", "cache_salt"])
def test_nothing_is_shared_between_models_or_cache_salts(name):
    found = run(chat(f"{n}:00\n{RULES}", "Hi", **{name: f"{n}"}) for n in range(3))
    assert (found.reordered.tokens, found.causes) == (0, [])


BODIES = [
    chat(RULES, "你好\u2028吗", tools=TOOLS),
    {
        "model": "m",
        "tools": TOOLS,
        "messages": [
            {"role": "system", "content": [{"type": "text", "text": RULES}]},
            {"role": "user", "content": "Find it."},
            {"role": "assistant", "content": None, "tool_calls": [{"id": "1", "function": {}}]},
            {"role": "tool", "tool_call_id": "1", "content": {"found": True}},
        ],
    },
]
TEXT = lines(BODIES)


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n \r\n").encode(),
        TEXT.replace("\n", "\r").rstrip().encode(),
        gzip.compress(TEXT.encode("utf-16")),
        b"".join(lines([body]).encode("utf-8-sig") for body in BODIES),
        lines({"custom_id": "1", "body": body} for body in BODIES).encode(),
        lines({"request": {"body": json.dumps(body)}} for body in BODIES).encode(),
        json.dumps(BODIES).encode(),
        json.dumps(BODIES, indent=2).encode("utf-16"),
        "".join(json.dumps(body, indent=2) for body in BODIES).encode(),
        json.dumps({"requests": [{"params": body} for body in BODIES]}, indent=1).encode(),
        lines({"type": "GENERATION", "input": json.dumps(body)} for body in BODIES).encode(),
        TEXT.replace("\n", ",\n").encode(),
        TEXT.replace("\n", "").encode(),
    ],
    ids=range(16),
)
def test_every_log_encoding_and_format_gives_the_same_report(data):
    found = run_bytes(data)
    assert found == run(BODIES)
    assert (found.requests, found.bad_line_count, found.current.requests) == (2, 0, 1)


def test_responses_and_completions_requests_are_analysed():
    same = [
        chat(RULES, "Hi"),
        {"model": "m", "system": RULES, "input": [{"role": "user", "content": "Hi"}]},
    ]
    found = run(same, block_tokens=1)
    assert 2 * found.current.tokens == found.tokens
    found = run([{"prompt": [RULES, RULES]}, {"prompt": RULES}], block_tokens=1)
    assert (found.requests, 3 * found.current.tokens) == (3, 2 * found.tokens)


def test_bad_lines_are_reported_by_number_and_the_rest_is_analysed(monkeypatch):
    monkeypatch.setattr(log, "LINE_CHARS_MAX", 2_000_000)
    bad = {
        b'{"messages": [': "invalid JSON at column 15",
        b"7": "the request is 7, expected an object",
        b'{"usage": {}}': 'no "messages"',
        b'{"messages": "hi"}': "messages is 'hi', expected a list",
        b'{"messages": []}': "messages is empty",
        b'{"messages": [{"content": "x"}]}': "messages[0].role is missing",
        b'{"messages": [{"role": "user", "content": 1}]}': "messages[0].content is 1",
        b'{"prompt": "caf\xe9"}': "not valid UTF-8",
        b"[" * 1_000_000: "nested too deeply",  # from 3.14 on, the stack's size is the limit
        b"x" * 5_000_000: "longer than 2000000",
    }
    found = run_bytes(b"\n" + b"\n".join(bad) + b"\n" + TEXT.encode())
    assert [one.line for one in found.bad_lines] == list(range(2, 2 + len(bad)))
    for one, reason in zip(found.bad_lines, bad.values(), strict=True):
        assert reason in one.reason
    assert found.current == run(BODIES).current


def test_a_truncated_gzip_file_is_analysed_up_to_its_end():
    found = run_bytes(gzip.compress(TEXT.encode() * 20)[:-20])
    assert 0 < found.requests < 40
    assert "cannot be decompressed" in found.bad_lines[-1].reason


@pytest.mark.parametrize("data", [b"", b"\x1f\x8b", b"[\n\n]", b"[\n{"], ids=len)
def test_a_log_without_a_request_is_an_error(data):
    with pytest.raises(InvalidArgumentError, match="no request"):
        run_bytes(data)


def test_lists_and_caches_are_bounded(monkeypatch):
    found = run_bytes(b"x\n" * 500 + TEXT.encode())
    assert (found.bad_line_count, len(found.bad_lines)) == (500, scan.BAD_LINES_MAX)
    monkeypatch.setattr(report, "CAUSES_MAX", 3)
    bodies = (
        chat(
            f"At 10:{n}\nThis is the application with number {n // 2}. {RULES[:90]}",
            "Hi",
            model=f"{n // 2}",
        )
        for n in range(10, 30)
    )
    assert len(run(bodies).causes) == 4
    monkeypatch.setattr(tokens, "_MEMO_CHARS_MAX", 1_000)
    for size, entries_max in ((1, 20), (8_000, 1)):
        memo = tokens.Memo(lambda _, size=size: bytes(size))
        assert sum(len(memo[f"{n}"]) for n in range(500)) == 500 * size
        assert len(memo) <= entries_max


@pytest.mark.parametrize(
    ("name", "low", "high"), [("en", 4.0, 5.0), ("code", 3.3, 4.5), ("zh", 1.1, 1.7)]
)
def test_estimates_have_the_usual_characters_per_token(name, low, high):
    text = (TEXTS / f"{name}.txt").read_text(encoding="utf-8")
    assert low < len(text) / run([{"prompt": text}]).tokens < high


@pytest.mark.slow
@pytest.mark.smoke
def test_a_tokenizer_gives_exact_counts_without_its_truncation(tmp_path):
    library = pytest.importorskip("tokenizers")
    tokenizer = library.Tokenizer(library.models.WordLevel({"a": 0, "b": 1, "?": 2}, "?"))
    tokenizer.pre_tokenizer = library.pre_tokenizers.WhitespaceSplit()
    tokenizer.enable_truncation(8)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    data = "".join(json.dumps({"prompt": "a " * 40 + end}) + "\n" for end in ("b", "\ud800"))
    found = run_bytes(data.encode(), tokenizer=str(tmp_path))
    assert (found.tokens, found.current.tokens) == (82, 32)
    with pytest.raises(InvalidArgumentError, match="cannot load the tokenizer"):
        run_bytes(data.encode(), tokenizer=str(tmp_path / "missing.json"))
