"""Clients of real nodes record their operations, and the checker verifies the history.

Goal: a real history passes on every transport, and one in which fetched bytes differ from the
stored ones fails. Method: three zones of real nodes, synchronous and asynchronous clients, and one
shared history.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.client import AsyncClient, Client, ClientSettings
from kvorum.client.history import Kind, Outcome, check, read_histories
from kvorum.core.errors import InvalidArgumentError
from tests.integration.localities.site import Site
from tests.integration.support.prompts import TIMEOUT_S, Prompt, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

BLOCKS = 4


def arguments(site: Site, path: Path, transport: str) -> dict[str, object]:
    settings = {"history": str(path), "transport": transport}
    return site.options(policy={"replicas": 3}, settings=settings)


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
async def test_recorded_history_passes_the_checker(
    site: Site, tmp_path: Path, transport: str
) -> None:
    path = tmp_path / "history.jsonl"
    prompt = Prompt.draw(BLOCKS, ["auto", "tcp", "grpc"].index(transport), 4_711)
    given = arguments(site, path, transport)
    with Client(**given) as client:  # type: ignore[arg-type]  # as above
        client.connect(TIMEOUT_S)
        assert client.store(prompt.tokens, prompt.kv).stored == BLOCKS
        hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
        assert client.fetch(hit).tokens == len(prompt.tokens)
    async with AsyncClient(**given) as other:  # type: ignore[arg-type]  # as above
        await other.connect(TIMEOUT_S)
        assert (await other.store(prompt.tokens, prompt.kv)).already_stored == BLOCKS
        hit = await other.lookup(prompt.tokens, budget_s=TIMEOUT_S)
        assert same_kv(await other.fetch(hit), prompt)
    history = read_histories([path])
    assert len(history.by_key) == BLOCKS
    for operations in history.by_key.values():
        recorded = [(one.op, one.outcome) for one in operations]
        assert sorted(recorded) == [
            (Kind.GET, Outcome.OK), (Kind.GET, Outcome.OK),
            (Kind.PUT_IF_ABSENT, Outcome.OK), (Kind.PUT_IF_ABSENT, Outcome.UNKNOWN),
        ]  # fmt: skip
        assert len({one.digest for one in operations}) == 1
        assert len({one.client for one in operations}) == 2
        assert all(0 < one.invoke_ns <= (one.complete_ns or one.invoke_ns) for one in operations)
    assert check(history.by_key).ok


def test_readers_history_passes_only_together_with_the_writers(site: Site, tmp_path: Path) -> None:
    prompt = Prompt.draw(BLOCKS, 9, 4_712)
    with Client(**arguments(site, tmp_path / "w", "auto")) as writer:  # type: ignore[arg-type]
        writer.connect(TIMEOUT_S)
        writer.store(prompt.tokens, prompt.kv, overwrite=True)
    with Client(**arguments(site, tmp_path / "r", "auto")) as reader:  # type: ignore[arg-type]
        reader.connect(TIMEOUT_S)
        whole = len(prompt.tokens)
        eventually(lambda: reader.lookup(prompt.tokens).tokens == whole, "the prompt is found")
        reader.fetch(reader.lookup(prompt.tokens, budget_s=TIMEOUT_S))
    both = read_histories([tmp_path / "w", tmp_path / "r"])
    assert check(both.by_key).ok
    alone = check(read_histories([tmp_path / "r"]).by_key)
    assert alone.violated == BLOCKS  # reads without a recorded write


def test_invalid_history_settings_are_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgumentError, match="cannot be opened"):
        Client(
            "127.0.0.1:1", namespace="n", fingerprint=TENSORS,
            settings=ClientSettings(history=str(tmp_path / "none" / "h")),
        )  # fmt: skip
    with pytest.raises(InvalidArgumentError, match="lossless"):
        Client(
            "127.0.0.1:1", namespace="n", fingerprint=replace(TENSORS, codec_class="int8"),
            settings=ClientSettings(history=str(tmp_path / "h")),
        )  # fmt: skip
    with pytest.raises(InvalidArgumentError, match=r"settings\.history"):
        ClientSettings(history="")
