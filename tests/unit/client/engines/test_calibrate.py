"""Calibration selects the heads that attend most to cached tokens and writes its file.

Method: a tiny model with random weights outputs its attention; masses are checked against a hand-
built attention tensor.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from kvorum.client.engines import calibrate  # noqa: E402
from kvorum.core.codecs import Calibration  # noqa: E402
from kvorum.core.errors import InvalidArgumentError  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.engine]


def model(attention: str) -> Any:
    config = transformers.LlamaConfig(
        hidden_size=32, intermediate_size=32, num_attention_heads=4, num_key_value_heads=2,
        num_hidden_layers=3, vocab_size=50, attn_implementation=attention,
    )  # fmt: skip
    torch.manual_seed(1)
    return transformers.LlamaForCausalLM(config).eval()


def test_every_kv_head_of_every_layer_has_a_mass() -> None:
    mass = calibrate.attention_mass(model("eager"), list(range(40)))
    assert [len(heads) for heads in mass] == [2, 2, 2]
    assert all(0 < value < 1 for heads in mass for value in heads)
    assert len(Calibration.choose("m", mass, 0.5).precise_heads) == 3


def test_layer_mass_is_the_attention_of_later_tokens_excluding_the_first_token() -> None:
    attention = torch.zeros((1, 4, 8, 8))
    attention[0, :, :, 0] = 1.0
    attention[0, 2, 4:] = 0.0
    attention[0, 2, 4:, 3] = 1.0
    assert calibrate._layer_mass(attention, 2) == [0.0, 0.5]


def test_attention_mass_rejects_too_few_tokens() -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        calibrate.attention_mass(model("eager"), [1, 2])
    assert caught.value.field == "tokens"


def test_the_command_writes_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "tiny"
    model("eager").save_pretrained(folder)

    class Tokenizer:
        input_ids = tuple(range(40))

        def __call__(self, text: str) -> Tokenizer:
            assert text == "some text"
            return self

    monkeypatch.setattr(
        transformers.AutoTokenizer, "from_pretrained", lambda _: Tokenizer(), raising=True
    )
    (tmp_path / "text").write_text("some text")
    output = tmp_path / "calibration.json"
    calibrate.main([str(folder), str(tmp_path / "text"), str(output), "--share", "0.5"])
    calibration = Calibration.parse(output.read_text())
    assert calibration.model == "tiny"
    assert sum(map(len, calibration.precise_heads)) == 3
