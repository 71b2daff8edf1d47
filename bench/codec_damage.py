"""Measures a codec's effect on model output, for the quality columns of `bench.codecs`.

A prefix is prefilled once, and its KV is encoded and decoded per block and layer. The model then
continues from both the original and the decoded KV. The next-token distributions along a fixed
continuation are compared, as is the greedy output.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch

from bench.codec_base import base_of
from bench.codec_texts import calibration_text, texts
from kvorum.client.engines.calibrate import attention_mass
from kvorum.client.engines.transformers.kv_cache import cache_argument, layers_of, new_cache
from kvorum.core.codecs import Calibration, Codec, FrameShape, decode_frame, encode_frame
from kvorum.tools.demo.model import REAL, load, quiet_libraries

PREFIX_TOKENS: Final = 640
FORCED_TOKENS: Final = 160
GREEDY_TOKENS: Final = 24
BLOCK_TOKENS: Final = 128
_CALIBRATION_TOKENS: Final = 384


@dataclass(frozen=True, slots=True)
class QualityLoss:
    """The effect of one codec on one text.

    Attributes:
        kl_mean: mean Kullback-Leibler divergence of the next token, in nats.
        top1_agreement: share of positions with the same most likely token.
        perplexity_change: relative change in the continuation's perplexity.
        greedy_equal: length of the common prefix of the greedy outputs; `GREEDY_TOKENS` for a
            lossless codec.
    """

    kl_mean: float
    top1_agreement: float
    perplexity_change: float
    greedy_equal: int


class QualityEvaluator:
    """Holds the model, and the reference KV and output for each text."""

    def __init__(self) -> None:
        quiet_libraries()
        torch.set_num_threads(1)
        self._tokenizer, self._model = load(REAL)
        self.name = REAL
        self._tokens = {
            name: self._tokenizer(text).input_ids[: PREFIX_TOKENS + FORCED_TOKENS]
            for name, text in texts().items()
        }
        short = [
            name for name, ids in self._tokens.items() if len(ids) < PREFIX_TOKENS + FORCED_TOKENS
        ]
        if short:
            raise RuntimeError(
                f"texts {short} have fewer than {PREFIX_TOKENS + FORCED_TOKENS} tokens"
            )
        self._prefixes = {name: self._prefill(ids) for name, ids in self._tokens.items()}
        self._expected = {name: self._continue(name, kv) for name, kv in self._prefixes.items()}
        self.calibration = self._calibrate()

    def kv(self, text: str) -> Any:
        """Return the KV of a text's prefix: [layers, 2, kv_heads, tokens, head_size]."""
        return self._prefixes[text]

    def evaluate(self, text: str, codec: Codec) -> QualityLoss:
        """Measure the quality loss of a codec on a text."""
        coded = self._round_trip(codec, self._prefixes[text])
        logits, greedy = self._continue(text, coded)
        expected_logits, expected_greedy = self._expected[text]
        expected, got = torch.log_softmax(expected_logits, -1), torch.log_softmax(logits, -1)
        kl = (expected.exp() * (expected - got)).sum(-1).mean()
        agreement = (expected.argmax(-1) == got.argmax(-1)).double().mean()
        following = torch.tensor(self._tokens[text][PREFIX_TOKENS + 1 :])
        loss = [-output[:-1].gather(-1, following[:, None]).mean() for output in (expected, got)]
        equal = [a == b for a, b in zip(expected_greedy, greedy, strict=True)]
        return QualityLoss(
            float(kl),
            float(agreement),
            float(torch.exp(loss[1] - loss[0])) - 1,
            equal.index(False) if False in equal else len(equal),
        )

    def _round_trip(self, codec: Codec, kv: Any) -> Any:
        out = np.empty_like(kv)
        shape = FrameShape(kv.shape[2], BLOCK_TOKENS, kv.shape[4], "float32")
        for start in range(0, PREFIX_TOKENS, BLOCK_TOKENS):
            for layer in range(len(kv)):
                frame = np.ascontiguousarray(kv[layer, :, :, start : start + BLOCK_TOKENS])
                heads = self.calibration.precise_heads[layer] if codec is Codec.MIXED else ()
                base = base_of(frame).data if codec is Codec.DELTA else None
                packed = encode_frame(codec, frame.data, shape, precise_heads=heads, base=base)
                decoded = np.empty_like(frame)
                decode_frame(codec, memoryview(packed), decoded.data, shape, base=base)
                out[layer, :, :, start : start + BLOCK_TOKENS] = decoded
        return out

    def _forward(self, ids: Sequence[int], cache: Any) -> torch.Tensor:
        given = {cache_argument(self._model): cache}
        with torch.inference_mode():
            output = self._model(input_ids=torch.tensor([list(ids)]), use_cache=True, **given)
        logits: torch.Tensor = output.logits[0].double()
        return logits

    def _prefill(self, ids: Sequence[int]) -> Any:
        cache = new_cache(self._model)
        self._forward(ids[:PREFIX_TOKENS], cache)
        pairs = [(keys[0].numpy(), values[0].numpy()) for keys, values in layers_of(cache)]
        return np.stack([np.stack(pair) for pair in pairs])

    def _continue(self, text: str, kv: Any) -> tuple[torch.Tensor, list[int]]:
        forced = self._tokens[text][PREFIX_TOKENS:]
        logits = self._forward(forced, self._cache(kv))
        cache, answer = self._cache(kv), [forced[0]]
        for _ in range(GREEDY_TOKENS):
            answer.append(int(self._forward(answer[-1:], cache)[-1].argmax()))
        return logits, answer[1:]

    def _cache(self, kv: Any) -> Any:
        cache = new_cache(self._model)
        for layer, (keys, values) in enumerate(kv):
            cache.update(torch.from_numpy(keys[None]), torch.from_numpy(values[None]), layer)
        return cache

    def _calibrate(self) -> Calibration:
        ids = self._tokenizer(calibration_text()).input_ids[:_CALIBRATION_TOKENS]
        before = self._model.config._attn_implementation
        self._model.set_attn_implementation("eager")
        mass = attention_mass(self._model, ids)
        self._model.set_attn_implementation(before)
        return Calibration.choose(self.name, mass)
