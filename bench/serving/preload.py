"""Imported once by the process from which all servers are forked.

Each of a server's processes would otherwise spend most of a minute on its imports. This also gives
an engine the processes that it has on one GPU: on a CPU, vLLM moves the worker to a third one,
which spins while it waits. Every system gets the same.
"""

from __future__ import annotations

import atexit
import gc
import os
from collections.abc import Callable

import compressed_tensors
import vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector
import vllm.entrypoints.cli.serve
import vllm.logger
import vllm.model_executor.layers.quantization.online.fp8
import vllm.model_executor.models.gemma3
import vllm.model_executor.models.llama
import vllm.v1.attention.backends.cpu_attn
import vllm.v1.core.sched.scheduler
import vllm.v1.engine.async_llm
import vllm.v1.kv_offload.tiering.spec
import vllm.v1.worker.cpu_worker
from vllm.config import VllmConfig
from vllm.config.logging import LoggingConfig
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform

import kvorum.client.engines.vllm.connector

_update_config = CpuPlatform.check_and_update_config


def _keep_processes(config: VllmConfig) -> None:
    _update_config(config)
    config.parallel_config.distributed_executor_backend = "uni"
    os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"


def _run_here(inspect: Callable[[], object]) -> object:
    return inspect()


CpuPlatform.check_and_update_config = staticmethod(_keep_processes)
registry._run_in_subprocess = _run_here  # noqa: SLF001  # it would import everything again
# vLLM's search for kernels fails on a module that LMCache imports, so it runs before that, once.
CpuPlatform.register_triton_kernel_overrides()
CpuPlatform.register_triton_kernel_overrides = staticmethod(lambda: None)
# This takes a second with so many loggers, and a server skips it if its settings are the same.
vllm.logger.configure_logging(LoggingConfig())
del compressed_tensors, kvorum, vllm
gc.freeze()  # vLLM collects several times during a start, which would copy all these pages
atexit.register(gc.unfreeze)  # or Triton reports its objects as leaked
