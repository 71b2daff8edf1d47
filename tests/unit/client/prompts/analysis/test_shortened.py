"""LiteLLM's spend logs are read, and what it has shortened is reported and never a hit."""

import csv
import io
import json

import pytest

from kvorum.client.prompts.analysis import analyze
from kvorum.client.prompts.analysis.tokens import MEDIA_TOKENS
from kvorum.core.errors import InvalidArgumentError

TEXT = 'Returns are "free" within thirty days.\n' * 50
NOTE = "Truncation is a DB storage safeguard. Full data is in callbacks (OTEL, Datadog, etc.)."


def run(*records):
    return analyze(io.BytesIO(json.dumps(records).encode()), block_tokens=1)


def chat(*contents):
    return {"model": "alias", "messages": [{"role": "user", "content": one} for one in contents]}


def row(request, **fields):
    columns = {"call_type": "acompletion", "model": "m", "cache_hit": "False", "messages": {}}
    return columns | {"proxy_server_request": request} | fields


@pytest.mark.parametrize(
    "record",
    [
        row(chat(TEXT)),
        row(json.dumps(chat(TEXT)), messages="{}", response=json.dumps({"text": TEXT})),
        row(json.dumps(json.dumps(chat(TEXT))), messages=None),
        row({"url": "/v1/chat/completions", "body": chat(TEXT)}, messages=[]),
        row({"input": chat(TEXT)["messages"]}),
        row(chat("Before the guardrail. " * 99), messages=chat(TEXT)["messages"]),
    ],
    ids=range(6),
)
def test_the_request_in_a_spend_log_is_read(record):
    found = run(record, record)
    assert (found.models, found.current, found.notes) == (
        {"m": 2},
        run(chat(TEXT), chat(TEXT)).current,
        (),
    )


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_a_database_export_in_csv_is_read_with_its_line_numbers(delimiter):
    text, request = io.StringIO(), json.dumps(chat(TEXT * 80), indent=1)
    csv.writer(text, delimiter=delimiter).writerows(
        [["MODEL", " Messages", "PROXY_SERVER_REQUEST"]]
        + [["m", "{}", one] for one in (request, "{}", request)]
    )
    found = analyze(io.BytesIO(text.getvalue().encode()), block_tokens=1)
    assert (found.requests, 2 * found.current.tokens) == (2, found.tokens)
    assert [one.line for one in found.bad_lines] == [3 + request.count("\n")]


def test_a_spend_log_without_prompts_names_the_setting():
    with pytest.raises(InvalidArgumentError, match="store_prompts_in_spend_logs"):
        run(row({}), row("{}", messages="{}"))
    with pytest.raises(InvalidArgumentError, match="store_prompts_in_spend_logs"):
        run({"call_type": "acompletion", "messages": "{}"})


def test_a_response_from_litellms_cache_is_no_request():
    found = run(row(chat(TEXT)), row(chat(TEXT), cache_hit="True"))
    assert (found.requests, found.current.tokens, found.bad_line_count) == (1, 0, 1)


@pytest.mark.parametrize(
    ("content", "advice"),
    [
        (f"... (litellm_truncated skipped 8000 chars. {NOTE}) ...{TEXT}", "MAX_STRING_LENGTH"),
        (f"... (litellm_truncated skipped 8000 chars) ...{TEXT}", "MAX_STRING_LENGTH"),
        ("...truncated by litellm, this logger does not support large content", "spend logs"),
        ("redacted-by-litellm", "turn_off_message_logging"),
        ([{"image_url": {"url": "data:a/b;base64,[base64_data truncated: 1MB]"}}], "MAX_BASE64"),
    ],
    ids=range(5),
)
def test_nothing_after_a_marker_is_a_hit(content, advice):
    record = row(chat(TEXT, content, TEXT), prompt_tokens=5_000)
    found = run(record, record)
    assert (found.shortened_requests, found.tokens) == (2, 10_000)
    assert found.current.tokens == found.reordered.tokens == run(chat(TEXT)).tokens
    (note,) = found.notes
    assert "in 2 of the requests" in note
    assert advice in note


def test_without_a_logged_count_the_skipped_characters_are_estimated():
    found = run(chat(f"{TEXT}... (litellm_truncated skipped 8000 chars. {NOTE}) ...abcd"))
    assert found.tokens == run(chat(TEXT)).tokens + 2_001


def test_messages_that_were_cut_as_one_text_hit_up_to_the_marker():
    record = {"messages": str(chat(TEXT)["messages"])[:999] + "...truncated by litellm"}
    found = run(record, record)
    assert (found.shortened_requests, 2 * found.current.tokens) == (2, found.tokens)


def test_a_last_message_is_not_taken_for_the_whole_prompt():
    found = run(*[row(chat(TEXT), prompt_tokens=30_000)] * 2)
    assert (found.tokens, found.current.tokens) == (60_000, 0)
    assert "spend_logs_prompt_storage" in found.notes[0]


def test_an_image_with_its_ends_and_length_is_still_identified():
    data = f"{'QUJD' * 180}... (litellm_truncated skipped 900000 chars. {NOTE}) ...{'RUZH' * 330}"
    record = row(chat([{"type": "image", "source": {"type": "base64", "data": data}}]))
    found = run(record, record)
    assert (found.shortened_requests, found.current.tokens) == (0, MEDIA_TOKENS + 4)


def test_a_prompt_that_mentions_a_marker_is_not_shortened():
    text = 'Why is it "redacted-by-litellm", "truncated by litellm" or litellm_truncated here?'
    assert run(chat(text)).shortened_requests == 0
