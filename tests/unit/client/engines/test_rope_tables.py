"""Keys rotated to another position equal those that the model would compute there.

Method: random keys are rotated at both positions by transformers' rotary embedding and by complex
multiplication; the shared tables must map one to the other. Bounds and errors are tested without
either reference.
"""

from __future__ import annotations

import json
import re
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvorum.client.engines import RopeSettings, RopeTables, rope_tables
from kvorum.client.engines.transformers import rope
from kvorum.core.errors import InvalidArgumentError
from tests.unit.client.samples import build

GUIDE = Path(__file__).parents[4] / "docs/guides/client.md"

KINDS: dict[str, dict[str, Any]] = {
    "default": {"rope_type": "default", "rope_theta": 10_000.0},
    "other base": {"rope_type": "default", "rope_theta": 100_000.0},
    "linear": {"rope_type": "linear", "rope_theta": 10_000.0, "factor": 4.0},
    "llama3": {
        "rope_type": "llama3",
        "rope_theta": 500_000.0,
        "factor": 8.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 512,
    },
}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.engine
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("start", "end"), [(0, 1), (7, 7), (3, 900), (1_500, 2)])
def test_rotate_matches_the_rotary_embedding_of_transformers(
    kind: str, start: int, end: int
) -> None:
    torch = pytest.importorskip("torch")
    llama = pytest.importorskip("transformers.models.llama.modeling_llama")
    config = llama.LlamaConfig(
        hidden_size=64, num_attention_heads=2, rope_parameters=KINDS[kind], num_hidden_layers=1
    )
    embedding = llama.LlamaRotaryEmbedding(config)
    keys = torch.randn((1, 2, 5, 32), generator=torch.Generator().manual_seed(3))

    def at(position: int) -> Any:
        cosine, sine = embedding(keys, torch.arange(position, position + 5)[None])
        return llama.apply_rotary_pos_emb(keys, keys, cosine, sine)[1].numpy()

    settings = RopeSettings.of(rope.settings(config)[0], 32)
    moved = rope_tables.rotate(settings, at(start), start, end)
    assert np.abs(moved - at(end)).max() < 1e-3  # float32 angles of the model at far positions


def reference_rotate(plain: Any, position: int, theta: float) -> Any:
    """Rotate keys of tokens from `position` on as the definition says: pairs as complex numbers."""
    half = plain.shape[-1] // 2
    positions = np.arange(position, position + plain.shape[-2])[:, None]
    turns = np.exp(1j * positions * theta ** -(np.arange(half) / half))
    turned = (plain[..., :half] + 1j * plain[..., half:]) * turns
    return np.concatenate([turned.real, turned.imag], -1).astype(np.float32)


def test_documented_example_rotates_keys_correctly() -> None:
    snippets = re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    (example,) = [snippet for snippet in snippets if "RopeSettings" in snippet]
    example_globals: dict[str, Any] = {}
    exec(example, example_globals)  # noqa: S102  # it is ours
    assert np.allclose(example_globals["back"], example_globals["keys"], atol=1e-5)
    plain = np.random.default_rng(2).standard_normal((3, 256, 64))
    keys, wanted = (reference_rotate(plain, position, 100_000.0) for position in (0, 1_024))
    moved = example_globals["rotate"](
        example_globals["settings"], keys, from_position=0, to_position=1_024
    )
    assert np.abs(moved - wanted).max() < 1e-5
    assert np.abs(keys - wanted).max() > 1


def test_settings_are_read_from_the_fingerprint_of_a_model() -> None:
    layers = [{"partial_rotary_factor": 0.5, **KINDS["llama3"]}]
    text = rope.canonical_json({"layers": layers, "positions": 2_048})
    settings = RopeSettings.of_fingerprint(build(rope=text, head_size=128))
    assert settings == RopeSettings(64, 500_000.0, "llama3", 8.0, 1.0, 4.0, 512)
    for other in ("none", "sha256:00", json.dumps({"layers": layers * 2}), '{"layers": [{}]}'):
        with pytest.raises(InvalidArgumentError) as caught:
            RopeSettings.of_fingerprint(build(rope=other))
        assert caught.value.field == "fingerprint.rope"


def test_rotation_is_invertible_and_leaves_non_rotary_dimensions_unchanged() -> None:
    keys = np.random.default_rng(1).standard_normal((3, 4, 40)).astype(np.float32)
    settings = RopeSettings(dim=32)
    moved = rope_tables.rotate(settings, keys, 10, 400)
    assert np.array_equal(moved[..., 32:], keys[..., 32:])
    assert not np.allclose(moved[..., :32], keys[..., :32], atol=0.1)
    assert np.allclose(rope_tables.rotate(settings, moved, 400, 10), keys, atol=1e-5)


def test_angles_of_several_chunks_are_those_of_each_position() -> None:
    tables, settings = RopeTables(), RopeSettings(dim=8)
    cosines, sines = tables.angles(settings, 1_000, 3_000)
    assert cosines.shape == sines.shape == (2_000, 4)
    expected = np.outer(np.arange(1_000, 3_000), settings.frequencies())
    assert np.array_equal(cosines, np.cos(expected).astype(np.float32))
    assert np.array_equal(sines, np.sin(expected).astype(np.float32))


def test_tables_are_cached_up_to_the_byte_limit_and_read_only() -> None:
    chunk_bytes = 2 * 1_024 * 4 * 4
    tables, settings = RopeTables(bytes_max=3 * chunk_bytes), RopeSettings(dim=8)
    first, _ = tables.angles(settings, 0, 5)
    again, _ = tables.angles(settings, 0, 5)
    assert np.shares_memory(first, again)
    assert not first.flags.writeable
    for chunk in range(10):
        tables.angles(settings, chunk * 1_024, chunk * 1_024 + 1)
    assert tables._bytes == 3 * chunk_bytes
    assert len(tables._chunks) == 3


def test_threads_share_one_table() -> None:
    tables, settings = RopeTables(), RopeSettings(dim=64)
    found: list[Any] = []
    threads = [
        threading.Thread(target=lambda: found.append(tables.angles(settings, 0, 4_096)))
        for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(found) == 8
    assert all(np.array_equal(cosines, found[0][0]) for cosines, _ in found)
    assert tables._bytes == 4 * 2 * 1_024 * 32 * 4


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"dim": 3}, "rope.dim"),
        ({"dim": 0}, "rope.dim"),
        ({"dim": 2_048}, "rope.dim"),
        ({"dim": 8, "kind": "dynamic"}, "rope.kind"),
        ({"dim": 8, "kind": "yarn"}, "rope.kind"),
        ({"dim": 8, "theta": 0.5}, "rope"),
        ({"dim": 8, "factor": 0.0}, "rope"),
        ({"dim": 8, "low_freq_factor": 4.0}, "rope"),
    ],
)
def test_invalid_rope_settings_are_rejected(values: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        RopeSettings(**values)
    assert caught.value.field == field


def test_invalid_positions_and_key_shapes_are_rejected() -> None:
    tables, settings = RopeTables(), RopeSettings(dim=8)
    for start, stop in ((5, 5), (0, 2**21), (-(2**21), 0)):
        with pytest.raises(InvalidArgumentError):
            tables.angles(settings, start, stop)
    with pytest.raises(InvalidArgumentError):
        tables.rotate(settings, np.zeros((3, 4), np.float32), 0, 1)
