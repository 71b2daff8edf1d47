"""Measures each codec's compression ratio, speed and effect on model output.

    python -m bench.codecs [--samples FOLDER] [--no-model] [--rounds N] [--json]

Ratio and speed are measured on bf16 KV. Samples are .npy files of uint16 in the shape [2, layers,
heads, tokens, head_size], whose names start with the name of a text. Without --samples, the demo
model computes the KV. Speeds are raw bytes per CPU second on one core, best of all rounds. The
quality columns need the demo model. The base for `delta` shares the first half of the tokens.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from bench.codec_base import base_of
from kvorum.core.codecs import Codec, FrameShape, decode_frames, encode_frame
from kvorum.core.codecs.floats import to_bfloat16
from kvorum.tools.text import Table
from tests import machine_lock

if TYPE_CHECKING:
    from bench.codec_damage import QualityEvaluator

ROUNDS_DEFAULT: Final = 15
_HEADS_SHARE: Final = 0.2
_DENSE: Final = "lossless_dense"
_CODECS: Final = {
    "raw": Codec.RAW,
    "lossless": Codec.LOSSLESS,
    _DENSE: Codec.LOSSLESS,
    "int8": Codec.INT8,
    "mixed": Codec.MIXED,
    "fp8": Codec.FP8,
    "delta": Codec.DELTA,
}


def samples_of(folder: Path) -> dict[str, Any]:
    """Load samples as [layers, 2, heads, tokens, head_size], keyed by text name."""
    found = {}
    for path in sorted(folder.glob("*.npy")):
        array = np.load(path)
        found[path.stem.split("_")[0]] = np.ascontiguousarray(np.moveaxis(array, 0, 1))
    return found


def model_samples(evaluator: QualityEvaluator | None = None) -> dict[str, Any]:
    """Compute such samples with the model."""
    if evaluator is None:
        from bench.codec_damage import QualityEvaluator  # noqa: PLC0415  # torch is heavy, and optional

        evaluator = QualityEvaluator()
    return {name: to_bfloat16(evaluator.kv(name)[:, :, :, :128]) for name in ("en", "code", "zh")}


def measure(name: str, kv: Any, precise: Sequence[Sequence[int]], rounds: int) -> dict[str, float]:
    """Return ratio and speeds of a codec on bf16 KV [layers, 2, heads, tokens, head_size]."""
    codec = _CODECS[name]
    shape = FrameShape(kv.shape[2], kv.shape[3], kv.shape[4], "bfloat16")
    frames = [layer.reshape(-1).view(np.uint8).data for layer in kv]
    heads = precise if codec is Codec.MIXED else [()] * len(frames)
    bases = base_of(kv).reshape(len(kv), -1).view(np.uint8) if codec is Codec.DELTA else None
    against = [None] * len(frames) if bases is None else [base.data for base in bases]
    out = np.empty(kv.nbytes, dtype=np.uint8)

    def encode() -> list[bytes]:
        return [
            encode_frame(codec, frame, shape, dense=name == _DENSE, precise_heads=some, base=base)
            for frame, some, base in zip(frames, heads, against, strict=True)
        ]

    def decode() -> None:
        decode_frames(codec, packed, out.data, shape, base=None if bases is None else bases.data)

    packed = [memoryview(frame) for frame in encode()]
    return {
        "ratio": kv.nbytes / sum(map(len, packed)),
        "encode_gb_s": kv.nbytes / _best_ns(encode, rounds),
        "decode_gb_s": kv.nbytes / _best_ns(decode, rounds),
    }


def _best_ns(work: Callable[[], object], rounds: int) -> int:
    best = sys.maxsize
    for _ in range(rounds):
        start = time.process_time_ns()
        work()
        best = min(best, time.process_time_ns() - start)
    return best


def rows(
    samples: dict[str, Any], evaluator: QualityEvaluator | None, rounds: int
) -> list[dict[str, Any]]:
    """Return one row for each codec and text."""
    found = []
    for text, kv in samples.items():
        precise = (
            evaluator.calibration.precise_heads if evaluator else _some_heads(len(kv), kv.shape[2])
        )
        for name, codec in _CODECS.items():
            row = {"codec": name, "text": text, **measure(name, kv, precise, rounds)}
            if evaluator is not None:
                row |= asdict(evaluator.evaluate(text, codec))
            found.append(row)
    return found


def _some_heads(layers: int, heads: int) -> list[tuple[int, ...]]:
    """Pick as many precise heads as a calibration would, for runs without a model."""
    step = round(1 / _HEADS_SHARE)
    chosen = set(range(step - 1, layers * heads, step))
    return [
        tuple(head for head in range(heads) if layer * heads + head in chosen)
        for layer in range(layers)
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.codecs", description=__doc__)
    parser.add_argument("--samples", type=Path, help="directory of KV samples")
    parser.add_argument("--no-model", action="store_true", help="skip the quality columns")
    parser.add_argument("--rounds", type=int, default=ROUNDS_DEFAULT)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    given = parser.parse_args(arguments)
    evaluator = None
    if not given.no_model:
        from bench.codec_damage import QualityEvaluator  # noqa: PLC0415  # torch is heavy, and optional

        evaluator = QualityEvaluator()
    if given.samples is not None:
        samples = samples_of(given.samples)
    elif evaluator is not None:
        samples = model_samples(evaluator)
    else:
        parser.error("--no-model needs --samples")
    found = rows(samples, evaluator, given.rounds)
    if given.json:
        print(json.dumps({"rows": found}))
        return
    cells = [tuple(_cell(value) for value in row.values()) for row in found]
    print(Table("Codecs", tuple(found[0]), cells, left=("codec", "text")).plain())


def _cell(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
