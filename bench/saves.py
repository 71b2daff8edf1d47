"""CPU time of the vLLM connector's saves, from its pages to a full arena on the same host.

Run it with the Python of vLLM's environment: `.venv/engines/vllm/bin/python -m bench.saves`. With
`--baseline`, each installation has its own node and worker process, and they take turns. The pages
are in host memory, so the CPU also does the copy that a GPU would do by DMA.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import click
import numpy as np
import psutil

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.bench.installation import CURRENT, Installation
from kvorum.client import Fingerprint
from tests import machine_lock

MODELS: Final = {"8B": (32, 8), "70B at TP 8": (80, 1), "70B at TP 2": (80, 4)}
"""The layers and KV heads of one rank of Llama 3."""
_HEAD_BYTES: Final = 2 * 128 * 2  # keys and values of one token, in bfloat16
_PAGE_TOKENS: Final = 16
_BLOCK_TOKENS: Final = 128
_SAVE_TOKENS: Final = 2_048
"""One step of a chunked prefill."""
_PROMPT_SAVES: Final = 4
_GPU_CACHE_BYTES: Final = 1 << 30
_ARENA_BYTES: Final = 2 << 30
_ROUND_BYTES: Final = 3 << 30
_SAVE_S: Final = 60.0
_RESULT: Final = "result "


class Cost(NamedTuple):
    """One round: CPU seconds per GB in the worker and in the node, and the rate of one save."""

    worker_s_gb: float
    node_s_gb: float
    gb_s: float

    @property
    def total_s_gb(self) -> float:
        """The CPU time of both sides."""
        return self.worker_s_gb + self.node_s_gb


def serve(endpoints: str, model: str) -> None:
    """Save a round of new prompts for each line of input, and print its bytes and times."""
    import torch  # noqa: PLC0415  # only the worker needs these

    from kvorum.client.engines.connector.settings import ConnectorSettings  # noqa: PLC0415
    from kvorum.client.engines.vllm import messages, pages, ranks, worker  # noqa: PLC0415

    torch.set_num_threads(1)
    layers, heads = MODELS[model]
    page_bytes = _PAGE_TOKENS * heads * _HEAD_BYTES
    count = _GPU_CACHE_BYTES // (layers * page_bytes)
    cache = torch.empty((layers, count, page_bytes // 8), dtype=torch.int64).random_()
    fingerprint = Fingerprint(
        **dict.fromkeys(("model", "weights_revision", "tokenizer", "adapter", "rope"), "none"),
        **dict.fromkeys(("tp_size", "pp_size", "cp_size"), 1),
        kv_dtype="uint8",
        layout="opaque",
        layers=layers,
        kv_heads=heads,
        head_size=128,
        block_tokens=_BLOCK_TOKENS,
        codec_class="lossless",
    )
    saver = worker.Worker(
        ConnectorSettings(endpoints=endpoints),
        pages.PagedKv(cache, count),
        messages.Session(fingerprint, "bench", 1, {(0, 0): "host"}),
        _PAGE_TOKENS,
        ranks.Position(0, 0),
        formats={},
    )
    random, ids = np.random.default_rng(0), itertools.count()
    save_bytes = _SAVE_TOKENS * layers * heads * _HEAD_BYTES
    saves = _ROUND_BYTES // save_bytes
    for _ in sys.stdin:
        cpu_s, started_s = time.process_time(), time.perf_counter()
        for save_id in itertools.islice(ids, saves):
            start = save_id % _PROMPT_SAVES * _SAVE_TOKENS
            if not start:
                prompt = random.integers(50_000, size=_PROMPT_SAVES * _SAVE_TOKENS, dtype=np.uint32)
            tokens, first_block = prompt[: start + _SAVE_TOKENS], start // _BLOCK_TOKENS
            chosen = random.choice(count, _SAVE_TOKENS // _PAGE_TOKENS, replace=False).tolist()
            saver.start_save(messages.Save(save_id, tokens, None, first_block, chosen, _SAVE_S))
            saver.finish_saves()
        figures = saves * save_bytes, time.process_time() - cpu_s, time.perf_counter() - started_s
        if not all(result.is_stored for result in saver.take_results()[0].saves):
            sys.exit("a save failed")
        print(_RESULT + json.dumps(figures), flush=True)
    saver.close()


@contextlib.contextmanager
def subject(installation: Installation, model: str) -> Iterator[Callable[[], Cost]]:
    """Start a node and a worker; yield the function that measures a round."""
    settings = LocalSettings(zones=1, memory_bytes=_ARENA_BYTES, wrap=installation.node)
    with LocalCluster(settings) as cluster:
        node = psutil.Process(cluster.process(cluster.members[0].name).pid)
        command = [*installation.script(Path(__file__)), "--serve", cluster.endpoints[0]]
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [*command, "--model", model], stdin=pipe, stdout=pipe, text=True
        ) as process:

            def node_cpu_s() -> float:
                processes = (node, *node.children(recursive=True))
                return sum(sum(one.cpu_times()[:2]) for one in processes)

            def measure() -> Cost:
                before_s = node_cpu_s()
                print(file=process.stdin, flush=True)
                lines = (line for line in process.stdout or () if line.startswith(_RESULT))
                if (line := next(lines, None)) is None:
                    raise click.ClickException(f"the worker exited with status {process.wait()}")
                size_bytes, worker_s, seconds = json.loads(line.removeprefix(_RESULT))
                size_gb = size_bytes / 1e9
                return Cost(
                    worker_s / size_gb, (node_cpu_s() - before_s) / size_gb, size_gb / seconds
                )

            measure()  # fills the arena, so that every later save evicts
            yield measure


def describe(rounds: list[Cost]) -> str:
    """Return the medians of some rounds."""
    worker_s, node_s, gb_s = map(statistics.median, zip(*rounds, strict=True))
    return f"CPU s per GB: worker {worker_s:.2f}, node {node_s:.2f}; {gb_s:.2f} GB/s"


@click.command(help=__doc__)
@click.option(
    "--model", "models", type=click.Choice(list(MODELS)), multiple=True, default=[*MODELS]
)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option(
    "--baseline",
    type=click.Path(path_type=Path, exists=True),
    metavar="PYTHON",
    help="Compare with the Kvorum of this interpreter or virtual environment, which needs vLLM.",
)
@click.option("--serve", "endpoints", hidden=True)
def main(
    models: tuple[str, ...], rounds: int, baseline: Path | None, endpoints: str | None
) -> None:
    """Run the benchmark, and print a line for each model and installation."""
    if endpoints:
        serve(endpoints, models[0])
        return
    installations = [CURRENT, Installation.at(baseline)] if baseline else [CURRENT]
    for model in models:
        costs: list[list[Cost]] = [[] for _ in installations]
        with contextlib.ExitStack() as stack:
            subjects = [stack.enter_context(subject(one, model)) for one in installations]
            for turn in range(rounds):
                for at in sorted(range(len(subjects)), reverse=bool(turn % 2)):
                    costs[at].append(subjects[at]())
        print(f"{model:12} {describe(costs[0])}", flush=True)
        if baseline:
            ratios = [new.total_s_gb / old.total_s_gb for new, old in zip(*costs, strict=True)]
            ratio = statistics.median(ratios)
            print(f"{'  baseline':12} {describe(costs[1])}; CPU ratio {ratio:.2f}", flush=True)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
