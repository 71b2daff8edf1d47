"""`kvorum analyze`: its two outputs, standard input, and its errors."""

import gzip
import json
import subprocess
import sys

import pytest

from kvorum.cli.main import run

HOSTILE = "\x1b[2J[bold]\x9b\u202e\ud800"


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "requests.jsonl"
    bodies = [
        {"model": HOSTILE, "prompt": f"{HOSTILE} at 10:0{n}\n{'Be kind. ' * 99}"} for n in range(3)
    ]
    bodies += [{"messages": HOSTILE}, *[{"prompt": list(range(2_100))}] * 2]
    path.write_text("\n".join(map(json.dumps, bodies)))
    return path


def test_json_output_has_reuse_savings_and_causes(log, capsys):
    flags = ["--json", "--list-price", "1", "--kv-bytes-per-token", "1KiB"]
    assert run(["analyze", str(log), *flags]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["requests"], found["estimated"], found["bad_line_count"]) == (5, True, 1)
    assert found["current"]["saved"] == "1254.4"  # 2,048 cached tokens cost 793.6
    assert found["current"]["cache"][-1] == {"percent": 100, "tokens": 2_048, "bytes": 2 << 20}
    assert found["reordered"]["reused_tokens"] == 2_048 + 2 * 256
    assert found["causes"][0]["examples"][0] == {"line": 1, "excerpt": f"{HOSTILE} at 10:00"}


def test_text_from_the_log_is_escaped(log, capsys):
    assert run(["analyze", str(log)]) == 0
    text = capsys.readouterr().out
    assert text.replace("\n", "").isprintable()
    assert r"log line 2: \x1b[2J[bold]\x9b\u202e\ud800 at 10:01" in text
    for part in ("estimated", "1. A timestamp in prompt, line 1", "Costs 512 tokens", "line 4: "):
        assert part in text


@pytest.mark.slow
def test_a_pipe_gives_the_same_report(log, capsys):
    run(["analyze", str(log)])
    command = [sys.executable, "-m", "kvorum.cli.main", "analyze"]
    data = gzip.compress(log.read_bytes())
    piped = subprocess.run(command, input=data, capture_output=True, check=True, timeout=60)
    assert piped.stdout.decode() == capsys.readouterr().out


def test_missing_log_and_invalid_price_are_usage_errors(log, capsys):
    assert run(["analyze", f"{log}.missing"]) == 2
    assert run(["analyze", str(log), "--list-price", "cheap"]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "cannot read" in first
    assert "invalid price" in second


def test_a_trace_has_no_column_and_no_causes_for_reordering(tmp_path, capsys):
    path = tmp_path / "trace.jsonl"
    rows = ({"timestamp": 500 * n, "input_length": 1_024, "hash_ids": [0, n]} for n in range(3))
    path.write_text("\n".join(map(json.dumps, rows)))
    assert run(["analyze", str(path)]) == 0
    text = capsys.readouterr().out
    for part in ("3 (2 per second)", "3,072 (as logged)", "of 512 tokens", "nothing can be reord"):
        assert part in text
    assert "static text first" not in text
    assert run(["analyze", str(path), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["estimated"], found["hashed_requests"]) == (False, 3)


def test_a_directory_gives_the_report_of_its_files(log, capsys):
    assert run(["analyze", str(log.parent), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["requests"], found["reordered"]["reused_tokens"]) == (5, 2_048 + 2 * 256)
