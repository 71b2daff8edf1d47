"""Runs Kvorum beside vLLM's offload on one GPU, and reports each result as soon as it is known.

All engines start at once and keep running, but only one has requests at any time.
"""

from __future__ import annotations

import contextlib
import json
import platform
import shutil
import subprocess
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple

from bench.serving.gpu import parts
from bench.serving.gpu.parts import KVORUM, OFFLOAD, Comparison, Scale, System
from bench.serving.gpu.servers import Deployment, Engine, KvorumEngine
from bench.serving.gpu.shapes import LARGE_PAGES, ONE_RANK, Model
from bench.serving.report import describe, progress
from bench.serving.systems import SHARED_MEMORY, offload_config
from kvorum.tools.engine.process import ProcessGroup
from kvorum.tools.text import format_size

_SHARED_MEMORY_SHARE: Final = 0.9
_MEMORY_SHARE_MIN: Final = 0.7
"""With less, the GPU's cache would hold most of the conversations that fit in host memory."""


class Part(NamedTuple):
    """A measurement and its model."""

    measure: Callable[[Model, Mapping[str, System], Scale], Iterator[Comparison]]
    model: Model


PARTS: Final = {
    "hit": Part(parts.lone_hits, LARGE_PAGES),
    "hit-rank": Part(parts.lone_hits, ONE_RANK),
    "agents": Part(parts.agents, LARGE_PAGES),
    "prefill": Part(parts.saved_prefill, LARGE_PAGES),
    "prefill-rank": Part(parts.saved_prefill, ONE_RANK),
}
"""In the order in which they run. The prefills are last, because they overfill the caches."""


def has_vllm_for_cuda() -> bool:
    """Whether this interpreter has PyPI's vLLM, and not a build for CPUs."""
    release = _version("vllm")
    return release is not None and "cpu" not in release


def describe_gpu() -> str | None:
    """Return the name, memory and driver of the machine's first NVIDIA GPU, if it has one."""
    query = ["nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader"]
    try:
        return subprocess.check_output(query, text=True, timeout=20).partition("\n")[0]
    except (OSError, subprocess.SubprocessError):
        return None


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _memory_share(models: Sequence[Model]) -> float:
    """Return the share of each model's host memory for which the offload has room."""
    wanted_bytes = sum(model.host_bytes for model in models)
    free_bytes = shutil.disk_usage(SHARED_MEMORY).free
    share = min(_SHARED_MEMORY_SHARE * free_bytes / wanted_bytes, 1)
    if share < _MEMORY_SHARE_MIN:
        needed = format_size(_MEMORY_SHARE_MIN * wanted_bytes / _SHARED_MEMORY_SHARE)
        raise SystemExit(
            f"{SHARED_MEMORY} has {format_size(free_bytes)} free, but vLLM's offload needs "
            f"{needed}: enlarge it, or select fewer --parts"
        )
    return share


class Session:
    """One run of the benchmark.

    Attributes:
        errors: the failures outside of the comparisons.
    """

    def __init__(
        self, selected: Sequence[Part], scale: Scale, vllm_arguments: Sequence[str], logs: Path
    ) -> None:
        self._parts = selected
        self._models = [*dict.fromkeys(part.model for part in selected)]
        self._share = _memory_share(self._models)
        self._scale = scale._replace(conversations=int(scale.conversations * self._share))
        self._vllm_arguments = vllm_arguments
        self._logs = logs
        self._systems: dict[Model, dict[str, System]] = {model: {} for model in self._models}
        self._comparisons: list[Comparison] = []
        self.errors: list[str] = []
        self._setup = {
            "gpu": describe_gpu(),
            "python": platform.python_version(),
            **{name: _version(name) for name in ("kvorum", "vllm", "torch", "triton")},
            "vllm_arguments": vllm_arguments,
            "host_bytes": {model.name: self._host_bytes(model) for model in self._models},
            "conversations": self._scale.conversations,
        }

    @property
    def has_failed(self) -> bool:
        """Whether any figure is missing."""
        return bool(self.errors) or any(one.errors for one in self._comparisons)

    def run(self) -> None:
        """Start the servers, measure all parts that can be measured, and stop the servers."""
        progress(json.dumps(self._setup))
        with contextlib.ExitStack() as stack:
            self._start(stack)
            for model in self._models:
                self._warm_up(model)
            for measure, model in self._parts:
                with self._recording_errors(f"{measure.__name__} of {model.name}"):
                    for comparison in measure(model, self._systems[model], self._scale):
                        self._comparisons.append(comparison)
                        progress(f"\n{_table(comparison)}\n")
                        (self._logs / "results.json").write_text(self.as_json())

    def as_json(self) -> str:
        """Return the setup, and all figures and samples so far."""
        rows = [asdict(one) for one in self._comparisons]
        return json.dumps(
            self._setup | {"loads": self._load_paths(), "errors": self.errors, "rows": rows}
        )

    def as_text(self) -> str:
        """Return the setup and the tables."""
        setup = self._setup | {"loads": self._load_paths()}
        facts = [f"{name}: {value}" for name, value in setup.items()]
        return "\n\n".join(["\n".join(facts), *map(_table, self._comparisons), *self.errors])

    def _host_bytes(self, model: Model) -> int:
        return int(model.host_bytes * self._share) >> 20 << 20

    def _load_paths(self) -> dict[str, list[str]]:
        return {
            model.name: systems[KVORUM].engine.load_paths()
            for model, systems in self._systems.items()
            if KVORUM in systems
        }

    @contextlib.contextmanager
    def _recording_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # the other results are still worth having
            traceback.print_exception(error)
            self.errors.append(f"{action} failed: {error}")

    def _start(self, stack: contextlib.ExitStack) -> None:
        directories = {
            model: Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvorum-model-")))
            for model in self._models
        }
        deployments, launched = {}, []

        def launch(model: Model, name: str, system: System) -> None:
            stack.callback(system.engine.close, wait=False)
            system.engine.launch()
            launched.append((model, name, system))

        def arguments(model: Model) -> list[str]:
            return [*model.arguments(directories[model]), *self._vllm_arguments]

        for model in self._models:
            model.save(directories[model])
            deployments[model] = Deployment(self._host_bytes(model), self._log(model, "up"))
            stack.callback(deployments[model].launch().close)
            # The next turn contains the answer, which by default the offload does not store.
            config = offload_config(
                stack, self._host_bytes(model), on_gpu=True, offload_prompt_only=False
            )
            engine = Engine(arguments(model), config, self._log(model, OFFLOAD))
            launch(model, OFFLOAD, System(engine))
        for model, deployment in reversed(deployments.items()):  # the small arena is ready first
            if self._wait_for_start(f"kvorum up for {model.name}", deployment):
                log = self._log(model, KVORUM)
                engine = KvorumEngine(arguments(model), deployment, log, weights_revision="random")
                launch(model, KVORUM, System(engine, [deployment.pid]))

        def add(model: Model, name: str, system: System) -> None:
            if self._wait_for_start(f"{name} with {model.name}", system.engine):
                self._systems[model][name] = system

        threads = ThreadPoolExecutor(len(launched))
        try:
            for waiting in [threads.submit(add, *one) for one in launched]:
                waiting.result()
        finally:  # after an interrupt, the threads end with the engines
            threads.shutdown(wait=False)

    def _wait_for_start(self, name: str, server: ProcessGroup) -> bool:
        with self._recording_errors(f"the start of {name}"):
            server.__enter__()
            progress(f"started {name}")
            return True
        return False

    def _log(self, model: Model, name: str) -> Path:
        return self._logs / f"{model.name}-{name}.log"

    def _warm_up(self, model: Model) -> None:
        """Let each engine compile its kernels, and Kvorum's register the arena."""
        tokens = min(self._scale.hit_tokens)
        request = parts.prompt(tokens, "warm-up")
        for name, (engine, _) in self._systems[model].items():
            with self._recording_errors(f"the warm-up of {name} with {model.name}"):
                engine.save(request, tokens * model.token_bytes)
                engine.empty_gpu_cache()
                engine.load(request)
                if isinstance(engine, KvorumEngine):
                    engine.wait_for_registration()
                    progress(f"{model.name}: {engine.load_paths() or 'the load path is unknown'}")


def _table(comparison: Comparison) -> str:
    columns = [*next(iter(comparison.figures.values()), ())]
    rows = []
    for name in dict.fromkeys([*sorted(comparison.samples), *comparison.figures]):
        figures, samples = comparison.figures.get(name, {}), comparison.samples.get(name)
        row = {key: None if figures.get(key) is None else round(figures[key], 4) for key in columns}
        valid = f"{sum(one['valid'] for one in samples)} of {len(samples)}" if samples else None
        error = {"error": comparison.errors[name]} if name in comparison.errors else {}
        rows.append({"model": comparison.model, "system": name, "rounds": valid} | row | error)
    return describe(comparison.title, rows, ("model", "system"), [*columns, "rounds"])
