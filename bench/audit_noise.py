"""Measures the audit's distances for right and wrong KV of a trained model, with transformers.

    python -m bench.audit_noise MODEL [--other CHECKPOINT] [--whole BLOCKS]

A writer computes a prompt in bfloat16. A reader takes all but the last block from it, and computes
that block itself. The prompts are passages of Kvorum's guides.

With `--whole`, the writer prefills in chunks and decodes the last block token by token. The reader
computes the prompt in one pass, and every block is compared.
"""

from __future__ import annotations

import argparse
import copy
import functools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import torch
import transformers
from torch.nn import Module
from transformers import Cache

from kvorum.client.engines.shared.audit.kv_distance import Sample, Span
from kvorum.client.engines.shared.floats import FORMATS
from kvorum.core.limits import BLOCK_TOKENS_DEFAULT as BLOCK
from tests import machine_lock

_PROMPT_TOKENS: Final = 3 * BLOCK
_CHUNK_TOKENS: Final = 200
_TYPES: Final = {"bfloat16": torch.bfloat16, "e4m3": torch.float8_e4m3fn, "e5m2": torch.float8_e5m2}


def _load(name: str) -> Module:
    return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16).model


def _prompts(name: str, count: int, tokens: int) -> list[torch.Tensor]:
    guides = sorted(Path(__file__).parents[1].glob("docs/guides/*.md"))
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    texts = [tokenizer(guide.read_text()[: max(4_000, 6 * tokens)]).input_ids for guide in guides]
    return [torch.tensor([x[:tokens]]) for x in texts if len(x) >= tokens][:count]


def _sample(cache: Cache, kv_type: str, start: int) -> Sample:
    sample = Sample()
    for number, layer in enumerate(cache.layers):
        pair = [x[:, :, start : start + BLOCK] for x in (layer.keys, layer.values)]
        block = torch.cat(pair).to(_TYPES[kv_type])
        data = block.contiguous().view(torch.uint8).flatten().numpy().data
        sample.add(data, [Span(str(number), 0, len(data), FORMATS[kv_type])])
    return sample


def _recompute(reader: Module, prompt: torch.Tensor, stored: Cache) -> Cache:
    cache = transformers.DynamicCache()
    for number, layer in enumerate(stored.layers):
        keys, values = (x[:, :, :-BLOCK].to(reader.dtype) for x in (layer.keys, layer.values))
        cache.update(keys, values, number)
    return reader(prompt[:, -BLOCK:], cache=cache).past_key_values


def _prefill(model: Module, prompt: torch.Tensor) -> Cache:
    return model(prompt, use_cache=True).past_key_values


def _prefill_and_decode(model: Module, prompt: torch.Tensor, kv_dtype: torch.dtype) -> Cache:
    """Each step attends to its own exact KV, and to earlier KV as a cache of `kv_dtype` has it."""
    cache = transformers.DynamicCache()
    for step in (*prompt[:, :-BLOCK].split(_CHUNK_TOKENS, 1), *prompt[:, -BLOCK:].split(1, 1)):
        model(step, cache=cache)
        for layer in cache.layers:
            for tensor in (layer.keys, layer.values):
                new = tensor[:, :, -step.shape[1] :]
                new.copy_(new.to(kv_dtype))
    return cache


def _round_to_fp8(values: torch.Tensor) -> torch.Tensor:
    """Use one scale for the whole batch, which makes even the first layer depend on the batch."""
    scale = values.abs().max() / 448
    return (values / scale).to(torch.float8_e4m3fn).float() * scale


def _round_to_fp4(values: torch.Tensor) -> torch.Tensor:
    """Use E2M1 with a scale for each 16 channels."""
    groups = values.unflatten(-1, (-1, 16))
    scale = groups.abs().amax(-1, keepdim=True).clamp(min=1e-9) / 6
    steps = (groups / scale).abs().clamp(min=1).log2().floor().exp2() / 2 * scale
    return ((groups / steps).round() * steps).flatten(-2)


def _with_rounded_inputs(model: Module, rounding: Callable[[torch.Tensor], torch.Tensor]) -> Module:
    """Quantize the inputs of the matrices, as the kernels of a quantized checkpoint do."""

    def hook(_module: Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        return rounding(inputs[0].float()).to(inputs[0].dtype), *inputs[1:]

    model = copy.deepcopy(model)
    for name, module in model.named_modules():
        if name.endswith(("_proj", "_linear", ".experts")):
            module.register_forward_pre_hook(hook)
    return model


def _with_other_kernels(model: Module) -> Module:
    model = copy.deepcopy(model)
    model.set_attn_implementation("eager")
    return model


def _with_noise(model: Module, share: float) -> Module:
    model = copy.deepcopy(model).float()
    for weight in model.layers.parameters():
        if weight.dim() > 1:
            weight.add_(share * weight.std() * torch.randn_like(weight))
    return model


def _cases(model: Module, other: str | None) -> Iterator[tuple[str, Module, Module]]:
    """Yield the name, writer and reader of each case."""
    yield "other attention kernel", model, _with_other_kernels(model)
    for name, rounding in (("FP8", _round_to_fp8), ("FP4", _round_to_fp4)):
        quantized = _with_rounded_inputs(model, rounding)
        yield f"{name} inputs, other attention kernel", quantized, _with_other_kernels(quantized)
    if other:
        yield other, model, _load(other)
        for share in (0.01, 0.03, 0.1):
            yield f"matrices changed by {share:.0%}", model, _with_noise(model, share)


def _report(name: str, pairs: list[tuple[Cache, Cache]], kv_type: str, starts: list[int]) -> None:
    layers = [
        _sample(a, kv_type, start).distances(_sample(b, kv_type, start))
        for a, b in pairs
        for start in starts
    ]
    least, greatest = list(map(min, layers)), list(map(max, layers))
    by_block = " ".join(f"{max(greatest[at :: len(starts)]):.3f}" for at in range(len(starts)))
    sys.stdout.write(
        f"{name}, {kv_type} KV: closest layer {min(least):.3f} to {max(least):.3f}, "
        f"from the fourth on up to {max(min(x[3:]) for x in layers):.3f}, "
        f"farthest {min(greatest):.3f} to {max(greatest):.3f}, by block {by_block}\n"
    )


def _last_block(model: Module, other: str | None, prompts: list[torch.Tensor]) -> None:
    caches: dict[Module, list[Cache]] = {}
    for name, writer, reader in _cases(model, other):
        if writer not in caches:
            caches[writer] = [_prefill(writer, prompt) for prompt in prompts]
        pairs = [
            (stored, _recompute(reader, prompt, stored))
            for prompt, stored in zip(prompts, caches[writer], strict=True)
        ]
        for kv_type in _TYPES:
            _report(name, pairs, kv_type, [_PROMPT_TOKENS - BLOCK])


def _every_block(model: Module, other: str | None, prompts: list[torch.Tensor]) -> None:
    starts = list(range(0, prompts[0].shape[1], BLOCK))
    write = functools.cache(_prefill_and_decode)
    for name, writer, reader in _cases(model, other):
        computed = [_prefill(reader, prompt) for prompt in prompts]
        for kv_type in ("bfloat16", "e5m2") if writer is model else ("bfloat16",):
            stored = [write(writer, prompt, _TYPES[kv_type]) for prompt in prompts]
            _report(name, list(zip(stored, computed, strict=True)), kv_type, starts)


@torch.no_grad()
def main() -> None:
    """Print the range of both distances for each case and type of KV."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--other", help="another checkpoint of it; adds the cases of wrong KV")
    parser.add_argument("--prompts", type=int, default=4)
    parser.add_argument("--whole", type=int, metavar="BLOCKS", help="compare this many blocks")
    arguments = parser.parse_args()
    tokens = _PROMPT_TOKENS if arguments.whole is None else arguments.whole * BLOCK
    prompts = _prompts(arguments.model, arguments.prompts, tokens)
    if tokens < 2 * BLOCK or not prompts:
        parser.error(f"no prompt of {tokens} tokens: expected {2 * BLOCK} up to a guide's length")
    torch.manual_seed(0)
    measure = _every_block if arguments.whole else _last_block
    measure(_load(arguments.model), arguments.other, prompts)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
