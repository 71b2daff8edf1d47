"""`MarkedRequest`: which requests share the known position of a cache mark."""

from types import SimpleNamespace

import pytest

from kvorum.client.prompts.chat import marks
from kvorum.client.prompts.chat.marks import MarkedRequest

MESSAGES = [
    {"role": "system", "content": "A private prompt.", "cache_control": {"type": "ephemeral"}},
    {"role": "user", "content": "Hello"},
]


def request(salt="team-a", server="server", model="model"):
    return MarkedRequest({"model": model, "messages": MESSAGES, "cache_salt": salt}, server)


@pytest.mark.parametrize(
    "other", [{"salt": "team-b"}, {"salt": None}, {"server": "other"}, {"model": "other"}], ids=str
)
def test_a_known_position_is_used_only_for_the_same_team_server_and_model(monkeypatch, other):
    """A request that skips /tokenize is faster, which would reveal another team's prompt."""
    monkeypatch.setattr(marks, "_POSITIONS", {})
    monkeypatch.setattr(marks, "time", SimpleNamespace(time=lambda: 0.0))
    request().finish([[1, 2, 3, 4], [1, 2, 3, 9, 4]])

    repeated = request()
    assert repeated.probes == []
    assert repeated.finish([])["kv_transfer_params"]["kvorum"]["pins"][0]["pin_tokens"] == 3
    assert len(request(**other).probes) == 2
