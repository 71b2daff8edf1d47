"""Invalid arguments that the client rejects before it sends anything."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

import numpy as np
import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Client, Fingerprint
from kvorum.core import limits
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    TooLargeError,
)
from tests.integration.classes.conftest import Connect
from tests.integration.support.prompts import TIMEOUT_S, Prompt
from tests.integration.support.values import OPAQUE, TENSORS, draw_tokens

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.fixture
def client(cluster: LocalCluster, connect: Connect, name: str) -> Client:
    """A client whose node must receive none of these tests' arguments."""
    made = connect(cluster.endpoints, name)
    made.connect()
    return made


BAD_TOKENS = [
    [],
    [1, -1] * 16,
    [1, 2**32] * 16,
    [1.0] * 32,
    [1, 2.5] * 16,
    [True] * 32,
    "text" * 16,
    b"bytes" * 16,
    np.ones((4, 16), dtype=np.int64),
    np.ones(32, dtype=np.float32),
    np.full(32, -1),
    None,
    7,
]


@pytest.mark.parametrize("tokens", BAD_TOKENS, ids=range(len(BAD_TOKENS)))
def test_invalid_tokens_are_rejected_by_every_method(client: Client, tokens: object) -> None:
    """Goal: every method rejects invalid token ids, naming the field, before it sends anything."""
    kv = Prompt.draw(2, 1).kv
    calls: list[Callable[[], object]] = [
        lambda: client.lookup(tokens),  # type: ignore[arg-type]  # on purpose
        lambda: client.store(tokens, kv),  # type: ignore[arg-type]  # on purpose
        lambda: client.delete(tokens),  # type: ignore[arg-type]  # on purpose
        lambda: client.pin(tokens),  # type: ignore[arg-type]  # on purpose
        lambda: client.stat(tokens),  # type: ignore[arg-type]  # on purpose
    ]
    for call in calls:
        with pytest.raises(InvalidArgumentError) as caught:
            call()
        assert caught.value.field == "tokens"
        assert caught.value.limit
    assert client.stats.stores == client.stats.lookups == 0


def test_prompt_over_the_token_limit_is_too_large(client: Client) -> None:
    """Goal: a prompt over the limit is TOO_LARGE. Method: one token more."""
    tokens = np.zeros(limits.PROMPT_TOKENS_MAX + 1, dtype=np.uint32)
    with pytest.raises(TooLargeError) as caught:
        client.lookup(tokens)
    assert caught.value.field == "tokens"


GOOD = Prompt.draw(2, 1).kv
BAD_KV = [
    GOOD.astype(np.float32),
    GOOD.view(np.int16),
    GOOD[:1],
    GOOD[:, :1],
    GOOD[:, :, :2],
    GOOD[:, :, :, :31],
    GOOD[..., :4],
    GOOD[0],
    GOOD.reshape(-1),
    [bytes(4096)],
    [bytes(4096), bytes(4095)],
    b"",
    None,
    "kv",
]


@pytest.mark.parametrize("kv", BAD_KV, ids=range(len(BAD_KV)))
def test_kv_of_the_wrong_type_or_shape_is_rejected(client: Client, kv: object, seed: int) -> None:
    """Goal: the error names the field, and nothing is stored."""
    tokens = draw_tokens(32, seed)
    with pytest.raises(InvalidArgumentError) as caught:
        client.store(tokens, kv)  # type: ignore[arg-type]  # on purpose
    assert caught.value.field.startswith("kv")
    assert caught.value.limit
    assert not client.lookup(tokens, budget_s=TIMEOUT_S)


def test_oversized_opaque_block_is_too_large(
    cluster: LocalCluster, connect: Connect, name: str
) -> None:
    """Goal: a block over 64 MiB is TOO_LARGE before it is sent. Method: one byte more."""
    client = connect(cluster.endpoints, name, OPAQUE)
    with pytest.raises(TooLargeError) as caught:
        client.store(list(range(16)), [bytes(limits.PART_BYTES_MAX + 1)])
    assert caught.value.limit


@pytest.mark.parametrize(
    ("field", "value"),
    [("kv_dtype", "float12"), ("block_tokens", 17), ("layers", 0), ("layers", 2.0), ("model", "")],
)
def test_invalid_fingerprint_error_names_the_field(field: str, value: object) -> None:
    """Goal: a fingerprint with an invalid field cannot be constructed."""
    with pytest.raises(FingerprintError) as caught:
        Fingerprint.from_mapping({**asdict(TENSORS), field: value})
    assert caught.value.field == f"fingerprint.{field}"


def test_an_unknown_namespace_is_a_typed_error(
    cluster: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Goal: a client that may not create its namespace reports that it is missing."""
    client = connect(cluster.endpoints, f"{name}-unknown", create=False)
    with pytest.raises(NamespaceNotFoundError):
        client.connect()
    assert not client.lookup(draw_tokens(32, seed), budget_s=TIMEOUT_S)
    result = client.store(draw_tokens(32, seed), Prompt.draw(2, seed).kv)
    assert result.refused == 2
    assert {type(error) for error in result.errors} == {NamespaceNotFoundError}
