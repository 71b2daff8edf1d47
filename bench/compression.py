"""Measures what the codec `lossless` gains and costs on a host node, through vLLM's worker.

    python -m bench.compression [--samples FOLDER] [--json]

The KV is that of a real model, repeated to the size of Llama-3-8B's. See bench/README.md.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import secrets
import socket
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
import psutil

from bench.codecs import model_samples, samples_of
from bench.host.cluster import HOME, Hosts, HostSettings, running
from kvorum.client import Fingerprint, Hit, KeyExtras
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.messages import transfers as messages
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.worker import worker
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.client.lowlevel import access
from kvorum.core import limits
from kvorum.tools.text import Table
from tests import machine_lock
from tests.integration.vllm.numpy_kv import NumpyKv

Pages: TypeAlias = npt.NDArray[np.uint16]
Prompt: TypeAlias = npt.NDArray[np.int64]

_MIB: Final = 1 << 20
_GB: Final = 1e9
_CODECS: Final = ("raw", "lossless")
_PAGE_TOKENS: Final = 16
_BLOCK_TOKENS: Final = 128
_BLOCK_PAGES: Final = _BLOCK_TOKENS // _PAGE_TOKENS
_PROMPT_TOKENS: Final = 1_024
_TOKEN_BYTES: Final = 128 << 10
_TIMEOUT_S: Final = 60.0
_SETTLE_S: Final = 1.0
_POLL_S: Final = 0.0005
_OVERFILL: Final = 2.0
_DISK_ARENA_SHARE: Final = 4
"""Beside a drive the arena is smaller, so that most hits come from the drive."""


def pages_of(samples: Sequence[Pages]) -> Pages:
    """Return a prompt's pages as [layer, page, token, element]; see `samples_of`."""
    kv = np.concatenate(samples, axis=3)
    layers, _, _, tokens, _ = kv.shape
    by_token = kv.transpose(0, 3, 1, 2, 4).reshape(layers, tokens, -1)
    wanted_layers = _TOKEN_BYTES // by_token[0, 0].nbytes
    tiled = by_token[np.arange(wanted_layers) % layers][:, np.arange(_PROMPT_TOKENS) % tokens]
    return np.ascontiguousarray(tiled).reshape(wanted_layers, -1, _PAGE_TOKENS, tiled.shape[-1])


class Engine:
    """The scheduler's client and one worker. Its loads go to other pages than it saves."""

    def __init__(self, hosts: Hosts, codec: str, pages: Pages) -> None:
        self.prompt_bytes: int = pages.nbytes
        self.prompts: list[Prompt] = []
        self._array = np.concatenate([pages, np.zeros_like(pages)], axis=1)
        self._pages = pages.shape[1]
        self._ids = itertools.count()
        fingerprint = Fingerprint(
            **dict.fromkeys(("model", "weights_revision", "tokenizer", "adapter", "rope"), codec),
            **dict.fromkeys(("layers", "kv_heads", "head_size", "tp_size", "pp_size"), 1),
            cp_size=1,
            kv_dtype="uint8",
            layout="opaque",
            block_tokens=_BLOCK_TOKENS,
            codec_class="lossless",
        )
        options = hosts.connector_options(HOME) | {"codec": codec}
        settings = ConnectorSettings.parse(options).with_dtype("bfloat16")
        self._client = settings.open_client(fingerprint)
        access.locate_parts(self._client)
        session = Session(fingerprint, secrets.token_hex(8), 1, {(0, 0): socket.gethostname()})
        kv: Any = NumpyKv(self._array)
        parts = {0: [Part(kv, _BLOCK_PAGES, formats={})]}
        self._worker = worker.Worker(settings, parts, session, Position(0, 0))

    def store(self, size_bytes: float, bytes_per_s: float) -> None:
        """Save new prompts of that size in total, at the pace of a prefill."""
        started_s = time.monotonic()
        for number in range(1, int(size_bytes / self.prompt_bytes) + 1):
            prompt = np.random.default_rng(next(self._ids)).integers(8, 50_000, _PROMPT_TOKENS)
            self.prompts.append(prompt)
            blocks = messages.PromptBlocks(prompt, KeyExtras(), 0)
            segment = messages.Segment(0, _BLOCK_PAGES, list(range(self._pages)), blocks)
            self._worker.start_save(messages.Save(next(self._ids), [segment], _TIMEOUT_S))
            self._worker.finish_saves()
            due_s = started_s + number * self.prompt_bytes / bytes_per_s
            time.sleep(max(due_s - time.monotonic(), 0))

    def held_tokens(self) -> int:
        """Return the tokens that lookups find."""
        return sum(self._look_up(prompt, lease_s=0).tokens for prompt in self.prompts)

    def load(self, prompt: Prompt) -> tuple[int, float]:
        """Load and verify a prompt; return its tokens, and the seconds from its lookup on."""
        self._array[:, self._pages :] = 0
        started_s = time.perf_counter()
        hit = self._look_up(prompt)
        if not hit.tokens:
            return 0, 0.0
        pages = list(range(self._pages, self._pages + hit.tokens // _PAGE_TOKENS))
        segment = messages.Segment(0, _BLOCK_PAGES, pages, hit)
        self._worker.start_load(messages.Load("request", [segment], _TIMEOUT_S))
        while not (loads := self._worker.take_results()[0].loads):
            time.sleep(_POLL_S)
        seconds, loaded = time.perf_counter() - started_s, loads[0].pages
        if not np.array_equal(self._array[:, :loaded], self._array[:, pages[:loaded]]):
            raise SystemExit("a load returned wrong KV")
        return loaded * _PAGE_TOKENS, seconds

    def close(self) -> None:
        """Close its clients."""
        self._worker.close()
        self._client.close()

    def _look_up(self, prompt: Prompt, lease_s: float = limits.LEASE_S_DEFAULT) -> Hit:
        hit = self._client.lookup(prompt, extras=KeyExtras(), budget_s=_TIMEOUT_S, lease_s=lease_s)
        return replace(hit, billed=None)


@contextlib.contextmanager
def _host(arena_bytes: int, disk_bytes: int = 0) -> Iterator[Hosts]:
    drives = int(disk_bytes > 0)
    settings = HostSettings(count=1, arena_bytes=arena_bytes, drives=drives, disk_bytes=disk_bytes)
    with running(settings) as hosts:
        yield hosts


def _cpu_s(hosts: Hosts) -> float:
    return sum(psutil.Process(hosts.pids([HOME])["data"]).cpu_times()[:2])


def _settle(hosts: Hosts) -> None:
    """Wait until the node neither compresses nor writes."""
    names, before = ("warm_recoded_blocks", "cold_demotion_copied_blocks"), None
    while (now := [hosts.counters()[0][name] for name in names]) != before:
        before = now
        time.sleep(_SETTLE_S)


def fill(codec: str, pages: Pages, flags: argparse.Namespace, disk_bytes: int) -> dict[str, float]:
    """Overfill a host, and return what it holds, what it then loads, and what that has cost."""
    arena_bytes = (flags.arena_mib * _MIB) // (_DISK_ARENA_SHARE if disk_bytes else 1)
    with (
        _host(arena_bytes, disk_bytes) as hosts,
        contextlib.closing(Engine(hosts, codec, pages)) as engine,
    ):
        began_s = _cpu_s(hosts)
        engine.store(_OVERFILL * (disk_bytes or arena_bytes), flags.gb_per_s * _GB)
        _settle(hosts)
        stored_s, held_tokens = _cpu_s(hosts), engine.held_tokens()
        loads = [engine.load(prompt) for prompt in engine.prompts]
        loaded_s = _cpu_s(hosts)
    loaded_tokens = sum(tokens for tokens, _ in loads)
    loaded_gb = loaded_tokens / _PROMPT_TOKENS * pages.nbytes / _GB
    return {
        "held_tokens": held_tokens,
        "loaded_tokens": loaded_tokens,
        "store_cpu_s_per_gb": (stored_s - began_s) / (len(loads) * pages.nbytes / _GB),
        "load_cpu_s_per_gb": (loaded_s - stored_s) / loaded_gb,
        "load_s_per_gb": sum(seconds for _, seconds in loads) / loaded_gb,
    }


def rows(pages: Pages, flags: argparse.Namespace) -> list[dict[str, Any]]:
    """Return the medians of alternating runs, with a row of their ratios for each tier."""
    found = []
    for tier, disk_bytes in (("arena", 0), ("drive", flags.disk_mib * _MIB)):
        runs = [
            [fill(codec, pages, flags, disk_bytes) for codec in _CODECS]
            for _ in range(flags.rounds)
        ]
        raw, lossless = (
            {name: statistics.median(run[name] for run in of_codec) for name in of_codec[0]}
            for of_codec in zip(*runs, strict=True)
        )
        ratios = {name: lossless[name] / raw[name] if raw[name] else None for name in raw}
        for codec, figures in zip((*_CODECS, "ratio"), (raw, lossless, ratios), strict=True):
            found.append({"tier": tier, "codec": codec, **figures})
    return found


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.compression", description=__doc__)
    parser.add_argument(
        "--samples", type=Path, help="directory of KV samples; else it runs a model"
    )
    parser.add_argument("--arena-mib", type=int, default=4_096)
    parser.add_argument("--disk-mib", type=int, default=4_096)
    parser.add_argument("--gb-per-s", type=float, default=0.5, help="the pace of the stores")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    flags = parser.parse_args(arguments)
    samples = model_samples() if flags.samples is None else samples_of(flags.samples)
    found = rows(pages_of(list(samples.values())), flags)
    if flags.json:
        print(json.dumps({"rows": found}))
        return
    cells = [
        tuple(f"{x:.5g}" if isinstance(x, float) else str(x) for x in row.values()) for row in found
    ]
    print(Table("Compression", tuple(found[0]), cells, left=("tier", "codec")).plain())


if __name__ == "__main__":
    machine_lock.acquire()
    main()
