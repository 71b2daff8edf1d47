"""Serves concurrent conversations on two vLLM servers, with Kvorum and three alternatives.

docs/testing/benchmarks.md has the method. It runs itself in the engines' environment of
`make test-engines`, which it creates if necessary.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.serving import models, traffic
from bench.serving.forked import CONTEXT
from bench.serving.systems import CACHE_GIB, SYSTEMS, Kvorum, KvorumWithDisk, System
from kvorum.cli.engine.process import EngineError
from kvorum.cli.output import Table
from tests.engines.environments import ROOT, engine_environment

Row = dict[str, object]

_FIGURES: Final = ("delivered", "requests_per_s", "ttft_p50_s", "ttft_p99_s", "itl_p99_s", "failed")
_CPU_FIGURES: Final = ("engine_cpu_s", "cache_cpu_s")
_TITLES: Final = {
    "rows": "Conversations",
    "no_reuse": "Traffic with no reuse",
    "rolling_restart": "Conversations, while all nodes restart in turn",
    "zone_killed": "Conversations, with a zone killed halfway",
}
_WARM_UP_CONVERSATIONS: Final = 4
_IS_READY: Final = "BENCH_SERVING_ENVIRONMENT"
_STARTED_S: Final = time.monotonic()


def _progress(text: str) -> None:
    print(f"{time.monotonic() - _STARTED_S:4.0f} s  {text}", file=sys.stderr, flush=True)


def _enter_environment(engine: str) -> None:
    """Replace this process by one in an engine's environment, unless that has happened."""
    if os.environ.get(_IS_READY):
        return
    stamp = f".venv/engines/{engine}.stamp"
    if not (ROOT / stamp).exists():
        subprocess.run(["make", stamp], cwd=ROOT, stdout=sys.stderr, check=True)
    python = ROOT / ".venv" / "engines" / engine / "bin" / "python"
    variables = engine_environment() | {
        _IS_READY: "1",
        "TORCHDYNAMO_DISABLE": "1",  # compiling the sampler takes longer than a run
        "VLLM_USE_AOT_COMPILE": "0",
        "VLLM_WORKER_MULTIPROC_METHOD": "fork",
    }
    os.chdir(ROOT)
    os.execve(python, [python, "-m", "bench.serving", *sys.argv[1:]], variables)


def _unlimited_cached_tokens(directory: Path, count: int) -> int:
    """Measure the cached tokens of one engine that never evicts."""
    system = System(engines=1)
    with system.running(models.arguments(directory, 2 * CACHE_GIB << 30)):
        run = traffic.send(system.engines, traffic.conversations(count, traffic.TURNS, "rows"))
    if run.errors or not run.cached_tokens:
        raise EngineError(f"the engine with an unlimited cache had no hit or failed: {run.errors}")
    return run.cached_tokens


def _measure(
    system: System, directory: Path, count: int, unlimited_tokens: int
) -> Iterator[tuple[str, Row]]:
    """Yield each table's name and this system's figures in it."""

    def run(table: str, conversations: int, turns: int, text: str = "") -> tuple[str, Row]:
        requests = traffic.conversations(conversations, turns, table + text)
        fault = system.kill_zone if table == "zone_killed" else None
        recomputed = system.recomputed_tokens()
        # A stopped node's time is lost.
        cpu_before_s = None if table in ("zone_killed", "rolling_restart") else system.cpu_s()
        done = traffic.send(system.engines, requests, fault)
        cpu: Row = dict.fromkeys(_CPU_FIGURES)
        if cpu_before_s is not None:
            for name, after_s, before_s in zip(cpu, system.cpu_s(), cpu_before_s, strict=True):
                cpu[name] = round((after_s - before_s) / (conversations * turns), 4)
        cached = done.cached_tokens - (system.recomputed_tokens() - recomputed)
        delivered = round(cached / unlimited_tokens, 4) if turns > 1 else None
        errors = {"error": done.errors[0]} if done.errors else {}
        return table, {"delivered": delivered} | done.figures() | cpu | errors

    with system.running(models.arguments(directory)):
        run("warm-up", _WARM_UP_CONVERSATIONS, 2)
        yield run("rows", count, traffic.TURNS)
        system.check()
        yield run("no_reuse", 2 * count, 1)
        if isinstance(system, KvorumWithDisk):
            with ThreadPoolExecutor(1) as thread:
                restarting, sets = thread.submit(system.restart_in_turn), 0
                while not restarting.done():  # `_summarize` reports the worst set
                    sets += 1
                    yield run("rolling_restart", count, traffic.TURNS, str(sets))
                restarting.result()
        if isinstance(system, Kvorum):
            yield run("zone_killed", count, traffic.TURNS)


def _benchmark(model: str, systems: Sequence[str], count: int) -> Iterator[tuple[str, Row]]:
    with tempfile.TemporaryDirectory(prefix="kvorum-serving-") as name:
        directory = Path(name)
        saver = CONTEXT.Process(target=models.save, args=(model, directory))
        saver.start()
        saver.join()
        _progress(f"{model}: measuring one engine with an unlimited cache")
        unlimited_tokens = _unlimited_cached_tokens(directory, count)
        last_turns = [turns[-1] for turns in traffic.conversations(count, traffic.TURNS, "rows")]
        kv_bytes = models.TOKEN_BYTES * sum(len(turn.prompt) for turn in last_turns)
        for system in systems:
            _progress(f"{model}: starting {system}")
            names = {"model": model, "system": system}
            try:
                made = SYSTEMS[system](kv_bytes)
                for table, row in _measure(made, directory, count, unlimited_tokens):
                    _progress(f"{model}, {system}, {table}: {row}")
                    yield table, names | row
            except EngineError as error:
                if system not in ("offload", "lmcache"):
                    raise
                traceback.print_exception(error)
                figures = dict.fromkeys(_FIGURES + _CPU_FIGURES)
                yield "rows", names | figures | {"error": error.message}


def _summarize(rounds: Sequence[Row]) -> Row:
    """Return one system's medians, with all its failed requests and its lowest `delivered`."""
    summary = {name: value for row in rounds for name, value in row.items()}
    for name in _FIGURES + _CPU_FIGURES:
        values = [value for row in rounds if isinstance(value := row[name], int | float)]
        combine = {"failed": sum, "delivered": min}.get(name, statistics.median)
        summary[name] = round(combine(values), 4) if values else None
    return summary


def _describe(tables: Mapping[str, Sequence[Row]]) -> Iterator[str]:
    columns = ("model", "system", *_FIGURES, *_CPU_FIGURES)
    for name, rows in tables.items():
        cells = [tuple("-" if row[x] is None else str(row[x]) for x in columns) for row in rows]
        yield f"{_TITLES[name]}\n{Table('', columns, cells, columns[:2]).plain()}"
        yield from (f"{x['model']}, {x['system']}: {x['error']}" for x in rows if "error" in x)


def main() -> None:
    """Run the benchmark, and print its tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.serving", description=__doc__)
    parser.add_argument("--models", nargs="+", choices=models.MODELS, default=list(models.MODELS))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument(
        "--conversations", type=int, default=32, help=f"of {traffic.TURNS} turns; 1 to 64"
    )
    parser.add_argument(
        "--rounds", type=int, default=1, help="times that the systems take turns; 1 to 9"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    flags = parser.parse_args()
    if not 1 <= flags.conversations <= 64:  # more would not fit in the caches
        parser.error(f"--conversations is {flags.conversations}, expected 1 to 64")
    if not 1 <= flags.rounds <= 9:
        parser.error(f"--rounds is {flags.rounds}, expected 1 to 9")
    _enter_environment("lmcache" if "lmcache" in flags.systems else "vllm")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The forked processes inherit stdout, and vLLM logs there.
    with os.fdopen(os.dup(1), "w") as output:
        os.dup2(2, 1)
        systems = [*dict.fromkeys(flags.systems)] * flags.rounds
        tables = defaultdict[str, list[Row]](list)
        for model in dict.fromkeys(flags.models):
            measured = defaultdict[tuple[str, object], list[Row]](list)
            for table, row in _benchmark(model, systems, flags.conversations):
                measured[table, row["system"]].append(row)
            for (table, _), rounds in measured.items():
                tables[table].append(_summarize(rounds))
        print(json.dumps(tables) if flags.json else "\n\n".join(_describe(tables)), file=output)


if __name__ == "__main__":
    main()
