"""Measures the audit's distances for right and wrong KV of a trained model, with transformers.

    python -m bench.audit_noise MODEL [--other CHECKPOINT]

A writer computes a prompt in bfloat16. As in an audit, a reader takes all but the last block from
it, and computes that block itself. The prompts are passages of Kvorum's guides.
"""

from __future__ import annotations

import argparse
import copy
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import torch
import transformers
from torch.nn import Module
from transformers import Cache

from kvorum.client.engines.connector.kv_distance import FORMATS, Sample, Span
from kvorum.core.limits import BLOCK_TOKENS_DEFAULT as BLOCK
from tests import machine_lock

_PROMPT_TOKENS: Final = 3 * BLOCK
_TYPES: Final = {"bfloat16": torch.bfloat16, "e4m3": torch.float8_e4m3fn}


def _load(name: str) -> Module:
    return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16).model


def _prompts(name: str, count: int) -> list[torch.Tensor]:
    guides = sorted(Path(__file__).parents[1].glob("docs/guides/*.md"))
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    texts = [tokenizer(guide.read_text()[:4_000]).input_ids for guide in guides]
    return [torch.tensor([x[:_PROMPT_TOKENS]]) for x in texts if len(x) >= _PROMPT_TOKENS][:count]


def _sample(cache: Cache, kv_type: str) -> Sample:
    sample = Sample()
    for number, layer in enumerate(cache.layers):
        block = torch.cat([layer.keys, layer.values])[:, :, -BLOCK:].to(_TYPES[kv_type])
        data = block.contiguous().view(torch.uint8).flatten().numpy().data
        sample.add(data, [Span(str(number), 0, len(data), FORMATS[kv_type])])
    return sample


def _recompute(reader: Module, prompt: torch.Tensor, stored: Cache) -> Cache:
    cache = transformers.DynamicCache()
    for number, layer in enumerate(stored.layers):
        keys, values = (x[:, :, :-BLOCK].to(reader.dtype) for x in (layer.keys, layer.values))
        cache.update(keys, values, number)
    return reader(prompt[:, -BLOCK:], cache=cache).past_key_values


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


@torch.no_grad()
def main() -> None:
    """Print the range of both distances for each case and type of KV."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--other", help="another checkpoint of it; adds the cases of wrong KV")
    parser.add_argument("--prompts", type=int, default=4)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    prompts = _prompts(arguments.model, arguments.prompts)
    caches: dict[Module, list[Cache]] = {}
    for name, writer, reader in _cases(_load(arguments.model), arguments.other):
        if writer not in caches:
            caches[writer] = [writer(x, use_cache=True).past_key_values for x in prompts]
        pairs = [
            (stored, _recompute(reader, prompt, stored))
            for prompt, stored in zip(prompts, caches[writer], strict=True)
        ]
        for kv_type in _TYPES:
            layers = [_sample(a, kv_type).distances(_sample(b, kv_type)) for a, b in pairs]
            least, greatest = list(map(min, layers)), list(map(max, layers))
            sys.stdout.write(
                f"{name}, {kv_type} KV: closest layer {min(least):.3f} to {max(least):.3f}, "
                f"from the fourth on up to {max(min(x[3:]) for x in layers):.3f}, "
                f"farthest {min(greatest):.3f} to {max(greatest):.3f}\n"
            )


if __name__ == "__main__":
    machine_lock.acquire()
    main()
