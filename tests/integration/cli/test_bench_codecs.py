"""The benchmark of codecs prints one row for each codec and text, with the columns for scripts."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from bench import codecs
from kvorum.core.codecs.floats import to_bfloat16

pytestmark = pytest.mark.slow


def test_rows_have_the_columns_that_scripts_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    numbers = np.random.default_rng(1).standard_normal((2, 2, 2, 64, 16)).astype(np.float32)
    for text in ("en", "zh"):
        np.save(tmp_path / f"{text}_sample.npy", to_bfloat16(numbers))
    codecs.main(["--samples", str(tmp_path), "--no-model", "--rounds", "1", "--json"])
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert {(row["codec"], row["text"]) for row in rows} == {
        (codec, text)
        for codec in ("raw", "lossless", "lossless_dense", "int8", "mixed", "fp8", "delta")
        for text in ("en", "zh")
    }
    for row in rows:
        assert row["ratio"] == 1 if row["codec"] == "raw" else row["ratio"] > 1
        assert row["encode_gb_s"] > 0
        assert row["decode_gb_s"] > 0
    codecs.main(["--samples", str(tmp_path), "--no-model", "--rounds", "1"])
    assert "lossless_dense" in capsys.readouterr().out


def test_without_model_and_samples_there_is_nothing_to_measure() -> None:
    with pytest.raises(SystemExit):
        codecs.main(["--no-model"])
