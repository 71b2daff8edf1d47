"""Builds vLLM's objects and their fakes through one interface, so that a test can run on both."""

from unittest import mock

import torch
from vllm import SamplingParams
from vllm import config as configs
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.utils.hashing import sha256
from vllm.v1 import outputs
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from tests.engines.vllm import engine_parts
from tests.integration.vllm.fake_scheduler import FakeScheduler
from tests.integration.vllm.fakes import FULL, PAGE_TOKENS, STATE, FakeRequest, Status

_PAGE = {"block_size": PAGE_TOKENS, "num_kv_heads": 2, "head_size": 16, "dtype": torch.float32}
_PAGE_BYTES = 4_096
_STATE = {"block_size": PAGE_TOKENS, "shapes": ((_PAGE_BYTES // 4,),), "dtypes": (torch.float32,)}


class Fakes:
    """The fakes of tests/integration/vllm."""

    status = Status

    def request(self, name, prompt, *, max_tokens=1, cache_salt=None):
        return FakeRequest(prompt, request_id=name, max_tokens=max_tokens, cache_salt=cache_salt)

    def scheduler(self, connector, pages, step_tokens, **cache_options):
        return FakeScheduler(connector, pages, step_tokens, **cache_options)

    def output(self, _step, output):
        return output


class Originals:
    """vLLM's own objects, for a model directory. Each KV cache group has one layer."""

    status = RequestStatus

    def __init__(self, model):
        self._model = configs.ModelConfig(str(model), skip_tokenizer_init=True, max_model_len=2048)
        kv_cache_utils.init_none_hash(sha256)

    def config(self, *, has_adapters=False, has_state=False):
        config = engine_parts.engine_config(
            self._model,
            configs.CacheConfig(block_size=PAGE_TOKENS),
            {},
            has_state=has_state,
            lora_config=configs.LoRAConfig() if has_adapters else None,
        )
        config.scheduler_config.async_scheduling = False
        config.kv_transfer_config.kv_load_failure_policy = "recompute"
        return config

    def request(self, name, prompt, *, max_tokens=1, cache_salt=None):
        hasher = kv_cache_utils.get_request_block_hasher(PAGE_TOKENS, sha256)
        sampling = SamplingParams(max_tokens=max_tokens)
        return Request(name, prompt, sampling, None, cache_salt=cache_salt, block_hasher=hasher)

    def scheduler(self, connector, pages, step_tokens, groups=(FULL,), retention_tokens=0):
        """Return a scheduler whose connector has vLLM's defaults for the methods that it lacks."""
        config, caches = self._plan(pages, groups, retention_tokens)
        config.scheduler_config.max_num_scheduled_tokens = step_tokens
        complete = _Defaults(config, base.KVConnectorRole.SCHEDULER, caches)
        for name in dir(type(connector)):
            if not name.startswith("_"):
                assert hasattr(complete, name), f"vLLM's connectors have no {name}"
                setattr(complete, name, getattr(connector, name))
        with mock.patch.object(KVConnectorFactory, "create_connector", return_value=complete):
            return Scheduler(config, caches, StructuredOutputManager(config), PAGE_TOKENS)

    def start_connector(self):
        """Return Kvorum's connector of a worker, loaded by its configured name."""
        config, caches = self._plan(16)
        return KVConnectorFactory.create_connector(config, base.KVConnectorRole.WORKER, caches)

    def output(self, step, output):
        """Convert a `StepOutput`."""
        names = list(step.num_scheduled_tokens)
        fields = {}
        if "req_id_to_index" in outputs.ModelRunnerOutput.__dataclass_fields__:  # not in 0.36
            fields["req_id_to_index"] = {name: at for at, name in enumerate(names)}
        return outputs.ModelRunnerOutput(
            **fields,
            req_ids=names,
            sampled_token_ids=[output.sampled.get(name, []) for name in names],
            kv_connector_output=outputs.KVConnectorOutput(
                finished_recving=output.finished_recving,
                failed_recving=set(output.failed_recving),
                invalid_block_ids=output.invalid_block_ids,
                kv_connector_worker_meta=output.kv_connector_worker_meta,
            ),
        )

    def _plan(self, pages, groups=(FULL,), retention_tokens=0):
        config = self.config(has_state=STATE in groups)
        config.cache_config.prefix_cache_retention_interval = retention_tokens
        config.cache_config.block_size = PAGE_TOKENS
        layers = {f"layers.{at}": _layer(kind) for at, kind in enumerate(groups)}
        engine_parts.add_modules(config, layers, kv_cache_dtype="auto")
        caches, _ = engine_parts.plan_caches(config, [layers], 1_024 * _PAGE_BYTES)
        caches.num_blocks = pages  # vLLM plans no cache that is smaller than the longest request
        return config, caches


def _layer(kind):
    if kind == STATE:
        return engine_parts.state_layer(_STATE)
    return engine_parts.attention_layer(window=0 if kind == FULL else kind, **_PAGE)


class _Defaults(base.KVConnectorBase_V1, base.SupportsHMA):
    pass


_Defaults.__abstractmethods__ = frozenset()
