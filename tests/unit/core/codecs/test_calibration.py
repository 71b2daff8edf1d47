"""A calibration selects the heads with the most mass and round-trips through its file.

Method: small calibrations are written, read, and corrupted one field at a time.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Any

import pytest

from kvorum.core.codecs import Calibration
from kvorum.core.errors import FingerprintError, InvalidArgumentError, TooLargeError
from kvorum.core.fingerprint import Fingerprint

FINGERPRINT = Fingerprint(
    model="m", weights_revision="r", tokenizer="t", adapter="none", kv_dtype="bfloat16",
    layout="LKHTD", layers=3, kv_heads=2, head_size=8, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=16, codec_class="mixed",
)  # fmt: skip
MASS = [[0.1, 0.9], [0.5, 0.4], [0.8, 0.2]]


def test_the_heads_with_the_most_mass_are_chosen() -> None:
    calibration = Calibration.choose("m", MASS, 0.5)
    assert calibration.precise_heads == ((1,), (0,), (0,))
    assert Calibration.choose("m", MASS, 0.2).precise_heads == ((1,), (), ())
    assert Calibration.parse(calibration.text()) == calibration
    calibration.check(FINGERPRINT)


@pytest.mark.parametrize(("name", "value"), [("model", "n"), ("layers", 4), ("kv_heads", 1)])
def test_the_calibration_of_another_model_is_refused(name: str, value: Any) -> None:
    other = dataclasses.replace(FINGERPRINT, **{name: value})
    with pytest.raises(FingerprintError) as caught:
        Calibration.choose("m", MASS).check(other)
    assert caught.value.field == f"fingerprint.{name}"


@pytest.mark.parametrize(
    ("field", "value"),
    [("version", 2), ("model", ""), ("model", 3), ("layers", 0), ("layers", True), ("kv_heads", -1),
     ("precise", [[0]]), ("precise", [[1, 0], [], []]), ("precise", [[2], [], []]),
     ("precise", [[0.0], [], []]), ("precise", [3, [], []]), ("precise", None)],
)  # fmt: skip
def test_invalid_field_is_rejected_by_name(field: str, value: Any) -> None:
    document = json.loads(Calibration.choose("m", MASS).text())
    document[field] = value
    with pytest.raises(InvalidArgumentError) as caught:
        Calibration.parse(json.dumps(document))
    assert caught.value.field == f"calibration.{field}"


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"version": 1}', "[" * 100_000])
def test_malformed_calibration_text_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        Calibration.parse(text)


def test_oversized_file_bad_share_and_ragged_mass_are_rejected() -> None:
    with pytest.raises(TooLargeError):
        Calibration.parse(" " * ((4 << 20) + 1))
    with pytest.raises(InvalidArgumentError):
        Calibration.choose("m", MASS, 1.5)
    with pytest.raises(InvalidArgumentError):
        Calibration.choose("m", [[0.1], [0.2, 0.3]])
