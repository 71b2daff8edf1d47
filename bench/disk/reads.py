"""Fetches Llama-3-8B prompts from disk, in turns with fio and with vLLM's `fs` tier."""

from __future__ import annotations

import contextlib
import json
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bench.disk.node import CALL_S, Row, counters, fingerprint, prompt, wait_for_disk
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings
from kvorum.tools.bench.certificates import Certificates
from tests.engines.environments import ROOT, engine_environment

_FINGERPRINT: Final = fingerprint("bfloat16", 32, 8, 128, 128)
_TOKEN_BYTES: Final = 128 << 10
_BLOCK_BYTES: Final = 128 * _TOKEN_BYTES
_VLLM_PYTHON: Final = ROOT / ".venv/engines/vllm/bin/python"


class Work(NamedTuple):
    """What each reader reads in a round."""

    tokens: int
    prompts: int

    @property
    def prompt_bytes(self) -> int:
        """Size of one prompt."""
        return self.tokens * _TOKEN_BYTES

    @property
    def size_bytes(self) -> int:
        """Size of all prompts."""
        return self.prompts * self.prompt_bytes


Reader = Callable[[], tuple[float, float]]
"""Reads everything once; returns the seconds, and the share of the bytes that came from files."""


@contextlib.contextmanager
def _kvorum(work: Work, directory: Path | None, transport: str) -> Iterator[Reader]:
    """Run a node whose arena holds two prompts and the rest on disk, or else all of them."""
    with tempfile.TemporaryDirectory() as folder:
        certificates = Certificates(Path(folder)) if transport == "tls" else None
        flags = {} if certificates is None else dict(certificates.flags)
        memory_bytes = work.size_bytes + (128 << 20)
        if directory is not None:
            flags |= {"cold-dir": str(directory), "cold-max": str(4 * memory_bytes)}
            memory_bytes = max(2 * work.prompt_bytes, 64 << 20)
        settings = LocalSettings(zones=1, memory_bytes=memory_bytes, node_flags=flags, drain_s=1)
        with (
            LocalCluster(settings) as cluster,
            Client(
                cluster.endpoints,
                namespace="disk",
                fingerprint=_FINGERPRINT,
                tls=None if certificates is None else certificates.tls,
                settings=ClientSettings(transport="auto" if transport == "auto" else "tcp"),
            ) as client,
        ):
            client.connect(CALL_S)
            yield _filled(client, work)


def _filled(client: Client, work: Work) -> Reader:
    kv = np.random.default_rng(0).integers(0, 1 << 16, (32, 2, 8, work.tokens, 128), np.uint16)
    for number in range(work.prompts):
        client.store(prompt(number, work.tokens), kv, deadline_s=CALL_S)
        wait_for_disk(client)

    def read() -> tuple[float, float]:
        before, started_s = counters(client).get("cold_read_bytes", 0), time.perf_counter()
        for number in range(work.prompts):
            hit = client.lookup(prompt(number, work.tokens), budget_s=CALL_S)
            if client.fetch(hit, into=kv, deadline_s=CALL_S).tokens != work.tokens:
                raise SystemExit(f"prompt {number} was not fetched whole")
        seconds = time.perf_counter() - started_s
        return seconds, (counters(client).get("cold_read_bytes", 0) - before) / work.size_bytes

    return read


def _fio(work: Work, directory: Path) -> Reader:
    command = ["fio", "--name=disk", f"--filename={directory}/fio", f"--size={work.size_bytes}"]
    command += ["--direct=1", "--ioengine=libaio", "--bs=4M", "--iodepth=16"]
    subprocess.run([*command, "--rw=write", "--end_fsync=1"], capture_output=True, check=True)

    def read() -> tuple[float, float]:
        arguments = [*command, "--rw=read", "--output-format=json"]
        done = subprocess.run(arguments, capture_output=True, check=True)
        return work.size_bytes / json.loads(done.stdout)["jobs"][0]["read"]["bw_bytes"], 1.0

    return read


@contextlib.contextmanager
def _vllm(work: Work, directory: Path) -> Iterator[Reader]:
    sizes = (work.prompts, work.prompt_bytes // _BLOCK_BYTES, _BLOCK_BYTES)
    command = [_VLLM_PYTHON, "-m", "bench.disk.vllm_fs", directory, *map(str, sizes)]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, env=engine_environment(), stdin=pipe, stdout=pipe, text=True
    ) as process:

        def read() -> tuple[float, float]:
            print(file=process.stdin, flush=True)
            lines = (line for line in process.stdout or () if line.startswith("seconds "))
            return float(next(lines).split()[1]), 1.0

        read()  # waits until it has written the files
        yield read


def measure(directory: Path, tokens: int, prompts: int, rounds: int, transport: str) -> list[Row]:
    """Return each reader's median rate, and its median ratio to its baseline within a round."""
    work = Work(tokens // 128 * 128, prompts)
    with contextlib.ExitStack() as stack:
        in_ram = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        readers = {"disk": stack.enter_context(_kvorum(work, directory / "cold", transport))}
        if shutil.which("fio"):
            readers["fio"] = _fio(work, directory)
        if _VLLM_PYTHON.exists():
            readers["vllm-fs"] = stack.enter_context(_vllm(work, directory / "vllm"))
        readers["ram-disk"] = stack.enter_context(_kvorum(work, in_ram, transport))
        readers["arena"] = stack.enter_context(_kvorum(work, None, transport))
        results = [{name: read() for name, read in readers.items()} for _ in range(rounds)]

    def ratio(name: str, baseline: str) -> float | None:
        if baseline not in readers:
            return None
        return round(statistics.median(one[baseline][0] / one[name][0] for one in results), 2)

    return [
        {
            "reader": name,
            "gb_per_s": round(
                work.size_bytes / statistics.median(one[name][0] for one in results) / 1e9, 2
            ),
            "from_files": round(statistics.median(one[name][1] for one in results), 2),
            "of_fio": ratio(name, "fio"),
            "of_vllm_fs": ratio(name, "vllm-fs"),
            "of_arena": ratio(name, "arena"),
        }
        for name in readers
    ]
