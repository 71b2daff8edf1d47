"""All text of a logged request is counted, or its line is reported."""

import io
import json

import pytest

from kvorum.client.prompts.analysis import analyze, log
from kvorum.client.prompts.analysis.requests import MEDIA_MAX
from kvorum.client.prompts.analysis.tokens import MEDIA_TOKENS

TEXT = "Returns are free within thirty days. " * 200
USER = [{"role": "user", "content": TEXT}]
HI = [{"role": "user", "content": "Hi"}]
MARK = {"cache_control": {"type": "ephemeral"}}
IMAGE = {"type": "image", "source": {"type": "base64", "data": "QUJD" * 20_000}}


def run(*records, **options):
    text = "".join(json.dumps(record) + "\n" for record in records)
    return analyze(io.BytesIO(text.encode()), **options)


def with_parts(*parts):
    return {"messages": [{"role": "user", "content": parts}]}


@pytest.mark.parametrize(
    "record",
    [
        {"prompt": {"id": "pmpt_1"}, "input": USER},
        {"prompt": {"id": "pmpt_1", "variables": {"rules": TEXT}}, "input": "Hi"},
        {"messages": HI, "model_parameters": json.dumps({"tools": [{"description": TEXT}]})},
        {"instruction": TEXT, "input": "", "output": TEXT},
        {"messages": USER, "input": USER, "response": TEXT},
        {"messages": [{"role": "user", "parts": [{"type": "text", "text": TEXT}]}]},
        {"messages": [{"role": "assistant", "content": "", "reasoning_content": TEXT}]},
        {"input": {"messages": USER, "user_profile": "gold"}},
        {"input": {"question": TEXT, "user_profile": "gold"}},
        {"input": [{"type": "function_call_output", "output": TEXT}]},
        {"conversations": [{"from": "human", "value": TEXT, "markdown": {"answer": TEXT}}]},
        {"key": "1", "request": {"contents": [{"parts": [{"text": TEXT}]}]}},
        {"contents": "Hi", "config": {"system_instruction": {"parts": [{"text": TEXT}]}}},
        {"custom_id": "1", "params": {"system": [{"text": TEXT}], "messages": HI}},
        with_parts({"type": "document", "source": {"type": "text", "data": TEXT}}),
        with_parts({"type": "tool_use", "input": {"type": "file", "body": TEXT}}),
    ],
)
def test_the_text_of_every_shape_is_counted_once(record):
    assert run(record).tokens == pytest.approx(run({"messages": USER}).tokens, abs=50)


@pytest.mark.parametrize(
    "record",
    [
        with_parts({"type": "tool_result", "content": [IMAGE]}),
        with_parts({"functionResponse": {"parts": [{"inlineData": IMAGE["source"]}]}}),
        {"input": [{"type": "call_output", "output": {"a": "data:image/png;base64," + "A" * 999}}]},
        {"messages": [{"role": "user", "content": "Hi", "images": [IMAGE["source"]["data"]]}]},
    ],
)
def test_media_count_as_media_at_any_depth(record):
    assert run(record).tokens == pytest.approx(MEDIA_TOKENS + 25, abs=25)


def test_cache_marks_are_not_content():
    def request(mark):
        result = {"type": "tool_result", "content": [{"type": "text", "text": "x"} | mark]}
        return with_parts(IMAGE | mark, result | mark) | {"tools": [{"name": "find"} | mark]}

    found = run(request({}), request(MARK), block_tokens=1)
    assert 2 * found.current.tokens == found.tokens


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("record", "reason"),
    [
        ({"type": "SPAN", "input": USER}, "SPAN is not a call"),
        ({"messages": HI, "context": [TEXT]}, "whether 'context' is part"),
        ({"input": "Hi", "previous_response_id": "1"}, "not in the log"),
        (with_parts(*[{"type": "image"}] * (MEDIA_MAX + 1)), "images or files"),
        ({"system": TEXT, "prompt": [""] * 40_000}, "characters"),
    ],
    ids=range(5),
)
def test_a_record_that_would_be_misread_is_reported(record, reason):
    found = run([record, {"messages": HI}])
    assert (found.requests, found.bad_line_count) == (1, 1)
    assert reason in found.bad_lines[0].reason


def test_models_of_a_langfuse_export_share_nothing():
    found = run(*({"provided_model_name": name, "input": json.dumps(USER)} for name in "ab"))
    assert (found.models, found.current.tokens) == ({"a": 1, "b": 1}, 0)


def test_an_indented_array_is_read_in_pieces_with_its_line_numbers(monkeypatch):
    monkeypatch.setattr(log, "_READ_CHARS", 7)
    text = json.dumps([{"prompt": "a"}, {"event": "ping"}, {"prompt": "b"}, {"a": 1}], indent=1)
    found = analyze(io.BytesIO(f"# Monday\n{text[:-5]}".encode()))
    assert (found.requests, [one.line for one in found.bad_lines]) == (2, [1, 6, 12])
