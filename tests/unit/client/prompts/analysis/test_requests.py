"""A logged request is counted as vLLM would tokenize it, or its line is reported."""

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


HEADER = "x-anthropic-billing-header: cc_version=2.1; cch=1f2e3;"
SCHEMA = {"properties": {"path": {"type": "string"}}, "type": "object"}
FIND, READ = ({"name": name, "input_schema": SCHEMA} for name in ("find", "read"))
FUNCTION = {"name": "find", "parameters": SCHEMA}
URL = f"data:image/jpeg;base64,{IMAGE['source']['data']}"


def text(value, **fields):
    return {"type": "text", "text": value, **fields}


def said(role, *parts, **fields):
    return {"role": role, "content": list(parts), **fields}


def chat(*messages, **fields):
    return {"messages": messages, **fields}


def called(arguments, **fields):
    call = {**fields, "id": "1", "function": {"name": "find", "arguments": arguments}}
    return said("assistant", tool_calls=[call])


def change(kind, **tool):
    return said("system", {"type": f"tool_{kind}", "tool": tool})


RULES = chat(said("system", "Be kind."), *USER)
TURN = chat(
    called('{"path": "é"}') | {"reasoning": "Look.", "content": "Wait."},
    said("tool", "Found.", tool_call_id="1"),
    *USER,
)
EQUAL = {
    "header block": (RULES, chat(*USER, system=[text(f"{HEADER}\nmore"), text("Be kind.")])),
    "header line": (RULES, chat(*USER, system=f"{HEADER}\nBe kind.")),
    "header part": (RULES, chat(said("system", text(HEADER), text("Be kind.")), *USER)),
    "header in chat": (RULES, chat(said("system", f"{HEADER}\nBe kind."), *USER)),
    "header inline": (RULES, chat(said("system", text(HEADER)), *USER, system="Be kind.")),
    "system blocks": (RULES, chat(*USER, system=[text("Be ki"), text("nd.")])),
    "input as text": (RULES, {"instructions": f"{HEADER}\nBe kind.", "input": TEXT}),
    "reply format": ({"input": "Hi"}, {"input": "Hi", "text": {"format": {"description": TEXT}}}),
    "unknown fields": (chat(*HI), chat(said("user", text("Hi", citations=[TEXT]), notes=TEXT))),
    "arguments": (chat(called('{"path": "é"}')), chat(called('{"path":"\\u00e9"}', index=0))),
    "invalid arguments": (chat(called("{}")), chat(called('{"path": '))),
    "image": (
        with_parts(IMAGE),
        with_parts({"type": "image_url", "image_url": {"url": URL, "detail": "low"}, "uuid": "a"}),
    ),
    "Anthropic's turn": (
        TURN,
        chat(
            said(
                "assistant",
                {"type": "redacted_thinking", "data": "QUJD" * 99},
                {"type": "tool_use", "id": "1", "name": "find", "input": {"path": "é"}},
                text("Wait."),
                {"type": "thinking", "thinking": "Look.", "signature": "QUJD" * 99},
            ),
            said(
                "user",
                text(TEXT),
                {"type": "tool_result", "tool_use_id": "1", "content": "Found.", "is_error": False},
            ),
        ),
    ),
    "Responses turn": (
        TURN,
        {
            "input": [
                {"type": "reasoning", "id": "rs_1", "summary": [], "content": [text("Look.")]},
                said("assistant", text("Wait."), id="msg_1", status="completed"),
                {
                    "type": "function_call",
                    "id": "fc_1",
                    "call_id": "1",
                    "name": "find",
                    "arguments": '{"path":"é"}',
                },
                {"type": "function_call_output", "call_id": "1", "output": "Found."},
                *USER,
            ]
        },
    ),
    "tool fields": (
        chat(*HI, tools=[{"type": "function", "function": FUNCTION}]),
        chat(*HI, tools=[{"input_schema": {"properties": SCHEMA["properties"]}, "name": "find"}]),
    ),
    "hosted tool": (
        chat(*HI, tools=[FIND]),
        {"input": HI, "tools": [{"type": "web_search"}, FUNCTION | {"type": "function"}]},
    ),
    "changed tools": (
        chat(*HI, system="Be kind.", tools=[READ]),
        chat(
            *HI,
            change("addition", type="tool_definition", definition=READ),
            change("removal", type="tool_reference", name="find"),
            system="Be kind.",
            tools=[FIND],
        ),
    ),
    "truncated left": ({"prompt": [3, 4]}, {"prompt": [2, 3, 4], "truncate_prompt_tokens": 2}),
    "truncated right": (
        {"prompt": [2, 3]},
        {"prompt": [2, 3, 4], "truncate_prompt_tokens": 2, "truncation_side": "right"},
    ),
}


@pytest.mark.parametrize("case", EQUAL)
def test_requests_that_vllm_tokenizes_alike_share_all_tokens(case):
    found = run(*EQUAL[case], block_tokens=1)
    assert (found.requests, 2 * found.current.tokens) == (2, found.tokens)


@pytest.mark.parametrize(
    "request_with",
    [
        lambda header: chat(said("user", header), *USER),
        lambda header: chat(said("developer", header), *USER),
        lambda header: chat(*USER, system=f"Be kind.\n{header}"),
    ],
    ids=["user", "developer", "second line"],
)
def test_the_header_stays_where_vllm_keeps_it(request_with):
    assert run(request_with(HEADER), request_with(f"{HEADER}0")).current.tokens == 0


def test_a_cause_names_the_message_of_the_log():
    found = run(
        *(
            chat(said("system", HEADER), said("user", f"0:0{n}\n{TEXT}"), system="")
            for n in range(3)
        )
    )
    assert found.causes[0].place == "messages[1] (user), line 1"


@pytest.mark.parametrize(
    ("record", "note"),
    [
        (chat(*HI, said("system", "Hurry."), system="Be kind."), "moves it to the front"),
        (chat(*HI, said("developer", "Hurry.")), "moves it to the front"),
        (TURN, "templates drop it"),
        (chat(*HI, output_config={"effort": "low"}), "reasoning effort"),
        (chat(*HI, chat_template_kwargs={"enable_thinking": False}), "template's options"),
    ],
    ids=range(5),
)
def test_what_depends_on_the_chat_template_gets_a_note(record, note):
    (found,) = run(RULES, chat(*HI, said("system", "Hurry.")), record).notes
    assert found.startswith("1 of the requests")
    assert note in found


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
