"""A log's timestamps give its rate and its order."""

import io
import json

import pytest

from kvorum.client.prompts.analysis import analyze

TEXT = {"prompt": "Hi"}
TRACE = {"input_length": 512, "hash_ids": [1]}


def run(records):
    return analyze(io.BytesIO(json.dumps(records).encode()))


@pytest.mark.parametrize(
    ("record", "field", "times", "rate"),
    [
        (TRACE, "timestamp", [0, 2_000], 0.5),
        (TRACE | {"parent_chat_id": -1}, "timestamp", [0.5, 2.5], 0.5),
        (TRACE, "timestamp", [1_750_000_000, "1750000002000"], 0.5),
        (TEXT, "time", [1_750_000_002 * 10**9, 1_750_000_000 * 10**6], 0.5),
        (TEXT, "startTime", ["2025-06-15T12:00:00.000Z", "2025-06-15 14:00:02+02:00"], 0.5),
        (TEXT, "startTime", ["2025-06-15 12:00:00", "2025-06-15 12:00:02 UTC"], 0.5),
        (TEXT, "timestamp", [0, 2_000], None),
        (TRACE, "timestamp", [7, 7], None),
        (TRACE, "timestamp", [0, 1, None], None),
        (TRACE, "timestamp", [0, "inf", "Monday", 10**400], None),
    ],
    ids=range(10),
)
def test_the_rate_needs_times_of_a_known_unit(record, field, times, rate):
    assert run([record | {field: one} for one in times]).requests_per_s == pytest.approx(rate)


def test_requests_are_replayed_in_the_order_of_their_times():
    records = [{"prompt": [n % 3] * 128, "timestamp": 1_750_000_000 + n} for n in range(6)]
    by_prompt = sorted(records, key=lambda one: one["prompt"])
    assert run(by_prompt).current == run(records).current
    assert run(by_prompt).current.cache_tokens[100] == 3 * 128
