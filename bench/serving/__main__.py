"""Serves concurrent conversations on vLLM servers, with Kvorum and its alternatives.

Two servers compute small models, or with --paced, four have simulated GPUs and KV of a real size.
With --gpu, Kvorum and vLLM's offload take turns on one real GPU. bench/README.md has the methods.
It runs itself in the environment of `make test-engines` or `make test-gpu`, which it creates if
necessary. --gpu stays in this interpreter if that has vLLM for CUDA.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.serving import models, traffic
from bench.serving.forked import saved_model
from bench.serving.gpu import session
from bench.serving.gpu.parts import Scale
from bench.serving.paced import baseline, lone_hit, measurement, mooncake, workloads
from bench.serving.paced.fleets import FLEETS
from bench.serving.report import CPU_FIGURES, FIGURES, Row, describe, progress, summarize
from bench.serving.systems import CACHE_GIB, SYSTEMS, Kvorum, KvorumWithDisk, System
from kvorum.tools.engine.process import EngineError
from tests import machine_lock
from tests.engines.environments import ROOT, engine_environment

_TITLES: Final = {
    "rows": "Conversations",
    "no_reuse": "Traffic with no reuse",
    "rolling_restart": "Conversations, while all nodes restart in turn",
    "zone_killed": "Conversations, with a zone killed halfway",
}
_WARM_UP_CONVERSATIONS: Final = 4
_IS_READY: Final = "BENCH_SERVING_ENVIRONMENT"
_IN_NETWORK_NAMESPACE: Final = (
    *("unshare", "--map-root-user", "--net"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
)


def _install(name: str) -> Path:
    """Return the directory of an engine's environment, which is created if necessary."""
    stamp = f".venv/engines/{name}.stamp"
    if not (ROOT / stamp).exists():
        subprocess.run(["make", stamp], cwd=ROOT, stdout=sys.stderr, check=True)
    return ROOT / ".venv" / "engines" / name


def _enter_gpu_environment() -> None:
    """Replace this process by one that has vLLM for CUDA, unless it is one."""
    if session.has_vllm_for_cuda() or os.environ.get(_IS_READY):
        return
    if session.describe_gpu() is None:
        sys.exit("--gpu needs an NVIDIA GPU, and nvidia-smi lists none")
    python = _install("gpu") / "bin" / "python"
    command = [str(python), "-m", "bench.serving", *sys.argv[1:]]
    os.chdir(ROOT)
    os.execve(python, command, os.environ | {_IS_READY: "1"})


def _enter_environment(systems: Sequence[str]) -> None:
    """Replace this process by one in the systems' environment, unless that has happened."""
    if os.environ.get(_IS_READY):
        return
    python = _install("lmcache" if "lmcache" in systems else "vllm") / "bin" / "python"
    if "mooncake" in systems:
        _install("mooncake")
    command = [str(python), "-m", "bench.serving", *sys.argv[1:]]
    variables = engine_environment() | {
        _IS_READY: "1",
        "TORCHDYNAMO_DISABLE": "1",  # compiling the sampler takes longer than a run
        "VLLM_USE_AOT_COMPILE": "0",
        "VLLM_WORKER_MULTIPROC_METHOD": "fork",
        "UCX_TLS": "tcp",  # between LMCache's servers, which would otherwise share memory
        "UCX_NET_DEVICES": "lo",
    }
    if "mooncake" in systems:
        variables["PYTHONPATH"] = str(mooncake.PACKAGES)
        command = [*_IN_NETWORK_NAMESPACE, *command]
    os.chdir(ROOT)
    os.execvpe(command[0], command, variables)


def _unlimited_cached_tokens(directory: Path, count: int) -> int:
    """Measure the cached tokens of one engine that never evicts."""
    system = System(engines=1)
    with system.running(models.arguments(directory, 2 * CACHE_GIB << 30)):
        run = traffic.send(
            traffic.Router(system.engines), traffic.conversations(count, traffic.TURNS, "rows")
        )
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
        done = traffic.send(traffic.Router(system.engines), requests, fault)
        cpu: Row = dict.fromkeys(CPU_FIGURES)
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
                while not restarting.done():  # `summarize` reports the worst set
                    sets += 1
                    yield run("rolling_restart", count, traffic.TURNS, str(sets))
                restarting.result()
        if isinstance(system, Kvorum):
            yield run("zone_killed", count, traffic.TURNS)


def _benchmark(model: str, systems: Sequence[str], count: int) -> Iterator[tuple[str, Row]]:
    with saved_model(models.MODELS[model]) as directory:
        progress(f"{model}: measuring one engine with an unlimited cache")
        unlimited_tokens = _unlimited_cached_tokens(directory, count)
        last_turns = [turns[-1] for turns in traffic.conversations(count, traffic.TURNS, "rows")]
        kv_bytes = models.TOKEN_BYTES * sum(len(turn.prompt) for turn in last_turns)
        for system in systems:
            progress(f"{model}: starting {system}")
            names = {"model": model, "system": system}
            try:
                made = SYSTEMS[system](kv_bytes)
                for table, row in _measure(made, directory, count, unlimited_tokens):
                    progress(f"{model}, {system}, {table}: {row}")
                    yield table, names | row
            except EngineError as error:
                if system not in ("offload", "lmcache"):
                    raise
                traceback.print_exception(error)
                figures = dict.fromkeys(FIGURES)
                yield "rows", names | figures | {"error": error.message}


def _report_computed(flags: argparse.Namespace) -> str:
    tables = defaultdict[str, list[Row]](list)
    for model in dict.fromkeys(flags.models or models.MODELS):
        measured = defaultdict[tuple[str, object], list[Row]](list)
        for table, row in _benchmark(
            model, flags.systems * flags.rounds, flags.conversations or 32
        ):
            measured[table, row["system"]].append(row)
        for (table, _), rounds in measured.items():
            tables[table].append(summarize(rounds))
    if flags.json:
        return json.dumps(tables)
    return "\n\n".join(
        describe(_TITLES[name], rows, ("model", "system")) for name, rows in tables.items()
    )


def _report_paced(flags: argparse.Namespace) -> str:
    scale = workloads.LONG if flags.long else workloads.SHORT
    tokens_per_s = flags.tokens_per_s or scale.tokens_per_s
    count = flags.conversations or scale.conversations
    scale = scale._replace(tokens_per_s=tokens_per_s, conversations=count)
    names = [name for name in workloads.WORKLOADS if name in (flags.workloads or [name])]
    systems = list(flags.systems)
    if flags.baseline:
        systems += [name + baseline.SUFFIX for name in flags.systems if name.startswith("kvorum")]
    measured: list[Row] = []
    for system in systems * flags.rounds:
        if system.endswith(baseline.SUFFIX):
            own = system.removesuffix(baseline.SUFFIX)
            measured += baseline.rows(flags.baseline, own, names, scale)
        else:
            measured += measurement.rows([system], names, scale)
    rounds = defaultdict[tuple[object, object], list[Row]](list)
    for row in measured:
        rounds[row["workload"], row["system"]].append(row)
    rows = [
        summarize(rounds[name, system], measurement.FIGURES) for name in names for system in systems
    ]
    if flags.json:
        setup = {"gpu": "simulated", "tokens_per_s": tokens_per_s, "conversations": count}
        return json.dumps(setup | {"long": flags.long, "rows": rows, "rounds": measured})
    title = f"Simulated GPUs of {tokens_per_s:,} tokens per second"
    return describe(title, rows, ("workload", "system"), measurement.COLUMNS)


def _report_lone_hit(flags: argparse.Namespace) -> str:
    rows = list(lone_hit.rows(flags.systems))
    if flags.json:
        return json.dumps({"gpu": "simulated", "rows": rows})
    return describe("A lone hit of 128,000 tokens", rows, ("system", "source"), lone_hit.FIGURES)


def _run_on_gpu(flags: argparse.Namespace) -> int:
    """Print the report, and return the exit code."""
    selected = [part for name, part in session.PARTS.items() if name in (flags.parts or [name])]
    with tempfile.TemporaryDirectory(prefix="kvorum-logs-") as temporary:
        logs = flags.logs or Path(temporary)
        logs.mkdir(parents=True, exist_ok=True)
        run = session.Session(selected, Scale(), flags.vllm_args or [], logs)
        run.run()
    print(run.as_json() if flags.json else run.as_text())
    return int(run.has_failed)


def _add_gpu_flags(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with --gpu")
    group.add_argument("--parts", nargs="+", choices=session.PARTS, help="by default all")
    group.add_argument(
        "--vllm-args",
        type=shlex.split,
        metavar="WORDS",
        help="more arguments for every server, such as --vllm-args=--enforce-eager",
    )
    group.add_argument(
        "--logs", type=Path, metavar="DIR", help="keep the servers' logs and results.json here"
    )


def _check_gpu_flags(parser: argparse.ArgumentParser, flags: argparse.Namespace) -> None:
    if not flags.gpu and (flags.parts or flags.vllm_args or flags.logs):
        parser.error("--parts, --vllm-args and --logs need --gpu")
    if flags.gpu and (flags.systems or flags.conversations or flags.rounds != 1):
        parser.error("--gpu excludes --systems, --conversations and --rounds")


def _parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.serving", description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--models", nargs="+", choices=models.MODELS)
    mode.add_argument("--paced", action="store_true", help="simulate GPUs on three hosts")
    mode.add_argument(
        "--lone-hit",
        action="store_true",
        help="on those hosts, time a hit of 128,000 tokens from memory, a drive and another host",
    )
    mode.add_argument("--gpu", action="store_true", help="compare with vLLM's offload on a GPU")
    parser.add_argument(
        "--systems",
        nargs="+",
        help=f"{', '.join(SYSTEMS)}; with --paced: {', '.join(FLEETS)}; "
        f"with --lone-hit: {', '.join(lone_hit.SYSTEMS)}",
    )
    parser.add_argument("--workloads", nargs="+", choices=workloads.WORKLOADS, help="with --paced")
    parser.add_argument(
        "--long", action="store_true", help="with --paced: prompts of 25,000 to 65,000 tokens"
    )
    short, long = workloads.SHORT, workloads.LONG
    parser.add_argument(
        "--tokens-per-s",
        type=int,
        help=f"of each GPU; default {short.tokens_per_s}, or {long.tokens_per_s} with --long",
    )
    parser.add_argument(
        "--conversations",
        type=int,
        help=f"1 to 64; default 32, {short.conversations} with --paced, "
        f"{long.conversations} with --long",
    )
    parser.add_argument(
        "--rounds", type=int, default=1, help="times that the systems take turns; 1 to 9"
    )
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="CHECKOUT",
        help="with --paced: also run Kvorum's systems from another built checkout",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    _add_gpu_flags(parser)
    flags = parser.parse_args()
    _check_gpu_flags(parser, flags)
    # More conversations would not fit in the caches.
    for name, highest in (("conversations", 64), ("rounds", 9), ("tokens_per_s", 1_000_000)):
        value = getattr(flags, name)
        if value is not None and not 1 <= value <= highest:
            parser.error(f"--{name.replace('_', '-')} is {value}, expected 1 to {highest}")
    if not flags.paced and (flags.long or flags.workloads or flags.tokens_per_s or flags.baseline):
        parser.error("--long, --workloads, --tokens-per-s and --baseline need --paced")
    if flags.baseline and (problem := baseline.problem(flags.baseline)):
        parser.error(f"--baseline: {problem}")
    known = FLEETS if flags.paced else SYSTEMS
    if flags.lone_hit:
        known = lone_hit.SYSTEMS
    flags.systems = [*dict.fromkeys(flags.systems or known)]
    if unknown := [name for name in flags.systems if name not in known]:
        parser.error(f"unknown system {unknown[0]!r}, expected one of {', '.join(known)}")
    return flags


def main() -> None:
    """Run the benchmark, and print its tables."""
    flags = _parse_flags()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if flags.gpu:
        _enter_gpu_environment()
        sys.exit(_run_on_gpu(flags))
    _enter_environment(flags.systems)
    report = _report_paced if flags.paced else _report_computed
    if flags.lone_hit:
        report = _report_lone_hit
    # The forked processes inherit stdout, and vLLM logs there.
    with os.fdopen(os.dup(1), "w") as output:
        os.dup2(2, 1)
        print(report(flags), file=output)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
