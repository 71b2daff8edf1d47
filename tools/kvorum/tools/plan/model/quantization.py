"""Finds the bits per weight of each part of a model, and the default width of its KV."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvorum.core.errors import shown
from kvorum.tools.plan.model.config import Config
from kvorum.tools.plan.model.doubts import KV
from kvorum.tools.plan.model.weights import Part, Weights

_FORMATS: Final = (
    ("mxfp4", 4.25),
    ("nvfp4|fp4", 4.5),
    ("mxfp8", 8.25),
    (r"w4a\w+|int4|nf4|4-?bit", 4.25),
    (r"w8a\w+|fp8|int8|8-?bit", 8.0),
    ("awq|gptq", 4.25),
)
"""Names of formats, and their bits per weight with the scales. The first match counts."""
_IGNORE_KEYS: Final = (
    "ignore",
    "ignored_layers",
    "exclude",
    "exclude_modules",
    "modules_to_not_convert",
    "llm_int8_skip_modules",
)
_FEED_FORWARD: Final = (Part.MLP, Part.SHARED_EXPERTS, Part.EXPERTS)
_MODULES: Final[Sequence[tuple[str, Sequence[Part]]]] = (
    (r"\bmtp|norm|index|router|_gate$|\bgate$", ()),
    ("vision|visual|audio|projector", (Part.ENCODER,)),
    (r"\b(lm_)?head$", (Part.HEAD,)),
    ("shared?_(expert|mlp)", (Part.SHARED_EXPERTS,)),
    (r"experts|moe\b", (Part.EXPERTS,)),
    (r"(attn|attention|mamba)$|\b(q|q_b|qkv|o|in|out)_proj(_qkvz?)?$", (Part.ATTENTION,)),
    (r"(gate|up|down) ?_proj", (Part.MLP,)),
    (r"\b(mlp|ffn|feed_forward)$", _FEED_FORWARD),
    (r"^Linear$|\b(layers \d+|mixer)$", (Part.ATTENTION, *_FEED_FORWARD)),
)
"""The parts that the words of a module's name stand for. The first match counts."""
_MODULE_CHARS_MAX: Final = 256


def default_kv_bits(config: Config, quantization_file: Mapping[str, Any]) -> int:
    """Return the width of a KV element that vLLM uses unless it is given another."""
    settings = _settings(config, quantization_file)
    scheme = settings.get("kv_cache_scheme") or settings.get("kv_cache_quant_algo")
    if not scheme or str(scheme).lower() == "none":
        return 8 if config.get("compress_ratios", "compress_rates") else 16  # DeepSeek V4's default
    if isinstance(scheme, dict):
        is_fp8 = scheme.get("num_bits") == 8 and scheme.get("type", "float") == "float"
    else:
        is_fp8 = str(scheme).lower().startswith("fp8")
    if not is_fp8:
        config.doubt(f"kv_cache_scheme is {shown(scheme)}, and is counted as 8 bits.", KV)
    return 8


def _settings(config: Config, quantization_file: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of both files, and those of `config.json` where they differ."""
    settings: dict[str, Any] = {}
    given = config.get("quantization_config", "compression_config", "quantization")
    for source in (quantization_file, given):
        if isinstance(source, Mapping):
            inner = source.get("quantization")
            values = inner if isinstance(inner, dict) else source
            settings |= {key: value for key, value in values.items() if value is not None}
    return settings


def _format_in(text: object) -> tuple[str, float] | None:
    """Return the format that a text names, and its bits per weight."""
    for pattern, bits in _FORMATS:
        if found := re.search(rf"(?<![a-z0-9])({pattern})(?![a-z0-9])", str(text), re.IGNORECASE):
            return found[0], bits
    return None


class Quantization:
    """The bits per weight of each part. Embeddings, the head and encoders default to 16.

    Attributes:
        is_configured: the checkpoint's files state a format.
        format_in_name: the format, if only the checkpoint's name states it.
        uncertainty: a setting that was not understood, if any.
    """

    def __init__(self, config: Config, quantization_file: Mapping[str, Any], name: str) -> None:
        self._config = config
        self._bits: dict[tuple[Part, int | None], float] = {}
        self.format_in_name = ""
        self.uncertainty = ""
        settings = _settings(config, quantization_file)
        if settings:
            self._read(settings)
        elif found := _format_in(name):
            self.format_in_name = found[0]
            self._assign(["Linear"], found[1])
        self.is_configured = bool(settings)

    def size_bytes(self, weights: Sequence[Weights]) -> int:
        """Return the size of these weights."""
        bits = 0.0
        for part, total, _, layer in weights:
            bits += total * self._bits.get((part, layer), self._bits.get((part, None), 16))
        return int(bits / 8)

    def _read(self, settings: Mapping[str, Any]) -> None:
        method, layers = settings.get("quant_method"), settings.get("quantized_layers")
        if method == "mxfp4":  # vLLM has kernels only for the experts
            self._assign(["experts"], 4.25)
        elif method == "fp8" or not (layers or settings.get("config_groups")):
            self._assign(["Linear"], self._uniform_bits(settings))
        if found := _format_in(self._config.get("expert_dtype") or settings.get("expert_dtype")):
            self._assign(["experts"], 4.25 if found[1] < 8 else found[1])  # its fp4 is MXFP4
        if isinstance(layers, dict) and layers:  # this list is complete
            # It may name each expert of each layer, and one stands for all.
            schemes = {re.sub(r"experts\.\d.*", "experts", key): one for key, one in layers.items()}
            for module, scheme in schemes.items():
                self._assign([module], self._uniform_bits(scheme))
        else:
            self._read_groups(settings)

    def _read_groups(self, settings: Mapping[str, Any]) -> None:
        """Apply `config_groups`, and then the lists of modules that stay in 16 bits."""
        groups = settings.get("config_groups")
        for group in groups.values() if isinstance(groups, dict) else ():
            if isinstance(group, dict) and group.get("weights"):
                self._assign(
                    group.get("targets") or ["Linear"], self._uniform_bits(group["weights"])
                )
        for key in _IGNORE_KEYS:
            self._assign(settings.get(key), 16)
        if isinstance(rules := settings.get("dynamic"), dict):  # GPTQ marks exceptions with "-:"
            self._assign([rule for rule in rules if rule.startswith("-:")], 16)

    def _uniform_bits(self, scheme: object) -> float:
        """Return the bits per weight of one format, with its scales."""
        values = scheme if isinstance(scheme, Mapping) else {}
        bits = values.get("num_bits") or values.get("bits") or values.get("w_bit")
        if isinstance(bits, int | float) and 1 <= bits <= 16:
            group = values.get("group_size")
            scale_bits = 8 if values.get("type") == "float" else 16
            return bits + scale_bits / group if isinstance(group, int) and group > 0 else bits
        if values.get("load_in_4bit") or values.get("load_in_8bit"):
            return 4.25 if values.get("load_in_4bit") else 8
        for key in ("quant_algo", "quant_method", "global_quant_config"):
            if found := _format_in(values.get(key)):
                return found[1]
        name = values.get("quant_algo") or values.get("quant_method")
        self.uncertainty = f"the unknown format {shown(name)}, which is counted as 16 bits"
        return 16

    def _assign(self, modules: object, bits: float) -> None:
        """Set the width of the parts that these names, globs or regular expressions stand for.

        They are classified by their words, because each family names its modules differently.
        """
        for module in modules if isinstance(modules, list) else ():
            text = str(module)[:_MODULE_CHARS_MAX]
            if re.search(r"layers\W*[(\[]\W*\d", text):
                self.uncertainty = f"the range of layers {shown(text)}, which is left out"
                continue
            words = " ".join(re.findall(r"\w+", text.removeprefix("re:"))).removesuffix(" weight")
            parts = next((parts for pattern, parts in _MODULES if re.search(pattern, words)), ())
            found = re.search(r"\blayers (\d+)", words)
            layer = int(found[1]) if found and Part.ENCODER not in parts else None
            if parts is _FEED_FORWARD and self._config.get("enable_moe_block"):
                parts = (Part.MLP,)  # Gemma 4 has its experts beside the module "mlp"
            self._bits.update({(part, layer): bits for part in parts})
