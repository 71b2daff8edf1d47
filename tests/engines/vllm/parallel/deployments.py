"""The layers of large models with small pages, and how an engine divides them among its ranks."""

import dataclasses
from typing import NamedTuple
from unittest import mock

import torch
import transformers
from vllm import ModelRegistry
from vllm import config as configs
from vllm.platforms import current_platform

from tests.engines.vllm import engine_parts

PAGE_TOKENS = 64
_RANK_BYTES = 8 << 20
_STEP_TOKENS = 768
"""A prompt takes two steps."""


class Layer(NamedTuple):
    """One KV cache of a model's layer.

    Attributes:
        kind: "heads" and "state" are divided among tensor-parallel ranks; "latent" and "index" not.
        size: the elements of an entry.
        entry_tokens: the tokens that are compressed into one entry.
        is_draft: whether it belongs to multi-token prediction, and so depends on the next token.
        has_checkpoint: whether a step also writes the state at its last page boundary.
        padding: for state, the elements per token by which its page is padded.
    """

    kind: str
    size: int = 16
    page_tokens: int = PAGE_TOKENS
    window: int = 0
    entry_tokens: int = 1
    is_draft: bool = False
    has_checkpoint: bool = False
    chunk: int = 0
    padding: int = 0

    @property
    def is_latent(self):
        return self.kind in ("latent", "index")

    def spec(self, deployment):
        cache_dtype, heads = deployment.cache_dtype, max(1, deployment.heads // deployment.tp)
        is_bytes = cache_dtype != "auto" or self.kind == "index"
        dtype = torch.uint8 if is_bytes else torch.bfloat16
        if self.kind == "state":
            shape = (self.page_tokens * (self.size * heads - self.padding),)
            page = {"block_size": self.page_tokens, "shapes": (shape,), "dtypes": (dtype,)}
            if self.padding:
                page["page_size_padded"] = self.page_tokens * self.size * heads * dtype.itemsize
            return engine_parts.state_layer(
                page,
                num_speculative_blocks=int(deployment.has_mtp),
                num_prefill_checkpoint_blocks=int(self.has_checkpoint),
                prefill_checkpoint_alignment=PAGE_TOKENS if self.has_checkpoint else None,
            )
        spec = engine_parts.attention_layer(
            is_latent=self.is_latent,
            window=self.window,
            chunk=self.chunk,
            block_size=self.page_tokens,
            num_kv_heads=1 if self.is_latent else heads,
            head_size=self.size if self.is_latent else self.size // 2,
            dtype=dtype,
            tokens_per_state=self.entry_tokens,
            max_tp_shards=1 if self.is_latent else deployment.heads or None,
        )
        if hasattr(spec, "is_draft"):  # since 0.33
            return dataclasses.replace(spec, is_draft=self.is_draft)
        return spec


_FULL, _WINDOW, _STATE = (Layer("heads"),), (Layer("heads", window=128),), (Layer("state"),)
_LATENT = (Layer("latent"),)
_RECENT = Layer("latent", 16, window=128)
_BY_4 = (
    _RECENT,
    Layer("latent", 16, page_tokens=256, entry_tokens=4),
    Layer("index", 4, page_tokens=256, entry_tokens=4),
    Layer("latent", 224, page_tokens=4, window=8),
    Layer("latent", 56, page_tokens=4, window=8),
)
_BY_128 = (
    _RECENT,
    Layer("latent", 16, page_tokens=256, entry_tokens=128),
    Layer("latent", 112, page_tokens=8, window=128),
)
MODELS = {
    "ordinary": [_FULL] * 2,
    "latent": [_LATENT] * 2,  # Kimi K2
    "sparse": [(Layer("index", 12), Layer("latent", 48))] * 2,  # DeepSeek V3.2
    "compressed": [(_RECENT,), _BY_4, _BY_128, _BY_4, _BY_128, _BY_4],  # DeepSeek V4
    "window": [_WINDOW, _FULL] * 2,  # gpt-oss
    "state": ([(Layer("state", has_checkpoint=True),)] * 3 + [_FULL]) * 2,  # Qwen3.5
    "latent_state": [_STATE, _LATENT] * 2,  # Kimi K3
    "chunks": ([(Layer("heads", chunk=384),)] * 3 + [_FULL]) * 2,  # Llama 4
    "padded_state": [(Layer("state", padding=5),), _FULL] * 2,
    "uneven": [_WINDOW] * 5 + [_FULL] * 2,  # a group has fewer layers than the others
    # Of two pipeline stages, one has no layer of some group.
    "window_first": [_WINDOW, _WINDOW, _FULL, _FULL],
    "state_last": [_FULL, _FULL, _STATE, _FULL],
}
"""The KV caches of each layer."""


class Place(NamedTuple):
    """A worker's rank in each of vLLM's groups, and the first of its attention heads."""

    stage: int
    pcp: int
    tp: int
    dcp: int
    heads: int


class Deployment(NamedTuple):
    """One of `MODELS`, with its engine's settings.

    Attributes:
        heads: the model's KV heads; 0 for one on each rank.
        kernel_tokens: if attention kernels split a page, the size of their blocks.
        retention: vLLM's `prefix_cache_retention_interval`.
        format: the connector's option, as is `canonical_layout`.
    """

    model: str
    tp: int = 1
    pp: int = 1
    dcp: int = 1
    pcp: int = 1
    interleave: int = 1
    hosts: int = 1
    backend: str = "mp"
    cache_dtype: str = "auto"
    has_mtp: bool = False
    heads: int = 0
    layer_layout: str = "LBNHC"
    kernel_tokens: int = 0
    retention: int | None = 0
    format: str = "auto"
    canonical_layout: bool = False

    @property
    def ranks(self):
        return self.pp * self.pcp * self.tp

    @property
    def kinds(self):
        return {layer.kind for caches in MODELS[self.model] for layer in caches}

    @property
    def layout(self):
        return "BLHNC" if self.model == "compressed" else self.layer_layout

    def small(self):
        """Return this with two ranks in place of each eight."""
        if self.tp < 8:
            return self
        return self._replace(tp=self.tp // 4, dcp=min(self.dcp, self.tp // 4))

    def place(self, rank):
        stage, in_stage = divmod(rank, self.pcp * self.tp)
        pcp, tp = divmod(in_stage, self.tp)
        if self.heads:
            return Place(stage, pcp, tp, dcp=0, heads=tp * self.heads // self.tp)
        if self.dcp == self.pcp:
            return Place(stage, pcp, tp, dcp=pcp, heads=tp)
        # The ranks that divide the tokens have the same heads.
        return Place(stage, pcp, tp, dcp=in_stage % self.dcp, heads=tp // self.dcp)

    def layers(self, rank):
        """Return the KV caches of one rank by name."""
        model, stage = MODELS[self.model], self.place(rank).stage
        own = {at: caches for at, caches in enumerate(model) if at * self.pp // len(model) == stage}
        if self.has_mtp and stage == self.pp - 1:
            draft = (_RECENT,) if self.model == "compressed" else model[-1]
            own[len(model)] = [layer._replace(is_draft=True) for layer in draft]
        return {
            f"model.layers.{number}.cache{at}": layer
            for number, caches in own.items()
            for at, layer in enumerate(caches)
        }

    def config(self, directory, options):
        """Return the `VllmConfig` of an engine with these options of the connector."""
        model, draft = self._model_config(directory / self.model), None
        parallel = configs.ParallelConfig(
            tensor_parallel_size=self.tp,
            pipeline_parallel_size=self.pp,
            decode_context_parallel_size=self.dcp,
            prefill_context_parallel_size=self.pcp,
            cp_kv_cache_interleave_size=self.interleave,
            nnodes=1 if self.backend == "ray" else self.hosts,
            distributed_executor_backend="mp",
        )
        if self.has_mtp:
            draft = configs.SpeculativeConfig(
                method="mtp",
                num_speculative_tokens=1,
                target_model_config=model,
                target_parallel_config=parallel,
            )
        # The CPU platform would turn prefix caching off for latent attention.
        with mock.patch.object(current_platform, "check_and_update_config"):
            config = engine_parts.engine_config(
                model,
                configs.CacheConfig(
                    block_size=PAGE_TOKENS,
                    cache_dtype=self.cache_dtype,
                    prefix_cache_retention_interval=self.retention,
                ),
                options,
                has_state="state" in self.kinds,
                speculative_config=draft,
            )
        # These are set last, because vLLM would check for Ray and for GPU kernels.
        parallel.distributed_executor_backend = self.backend
        config.parallel_config = parallel
        config.scheduler_config.max_num_scheduled_tokens = _STEP_TOKENS
        return config

    def plan_caches(self, config):
        """Return the KV cache configurations of the scheduler and of each rank."""
        specs = [
            {name: layer.spec(self) for name, layer in layers.items()}
            for layers in map(self.layers, range(self.ranks))
        ]
        return engine_parts.plan_caches(config, specs, _RANK_BYTES, self.layout)

    def _model_config(self, directory):
        sizes = {"num_hidden_layers": len(MODELS[self.model]), "dtype": "bfloat16"}
        if "latent" in self.kinds:
            config = transformers.DeepseekV3Config(
                architectures=["DeepseekV3ForCausalLM"], num_nextn_predict_layers=1, **sizes
            )
        else:
            sizes["num_key_value_heads"] = self.heads or None
            config = transformers.LlamaConfig(architectures=["LlamaForCausalLM"], **sizes)
        config.save_pretrained(directory)
        return configs.ModelConfig(str(directory), skip_tokenizer_init=True, max_model_len=2048)


class _Model(torch.nn.Module):
    """The interface by which vLLM recognizes a model that generates text."""

    supports_pp = True

    def __init__(self, vllm_config, prefix=""): ...
    def embed_input_ids(self, input_ids): ...
    def forward(self, input_ids, positions, intermediate_tensors): ...
    def compute_logits(self, hidden_states): ...
    def make_empty_intermediate_tensors(self, batch_size, dtype, device): ...


def register_models():
    """Keep vLLM from importing each real model class, and its kernels, in a new interpreter."""
    for architecture in ("LlamaForCausalLM", "DeepseekV3ForCausalLM", "DeepSeekMTPModel"):
        ModelRegistry.register_model(architecture, _Model)
