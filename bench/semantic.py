"""Measures the semantic cache: its hit and false-hit rates, and its lookup time.

    python -m bench.semantic rates [--json] [--model NAME] [--limit 2000] [FILE ...]
    python -m bench.semantic lookup [--json] [--entries 50000] [--plain]

`rates` reads lines that end with three tab-separated fields: two texts, and 1 if they mean the same
or else 0. That is the format of PAWS, PAWS-X and Quora Question Pairs; a header is skipped. Without
files it uses bench/texts/questions-model-labelled-*.tsv, which a language model wrote and labelled.
Each pair is judged alone, by the cache's rule. The hit rate is the share of pairs labelled 1 that
match, and the false-hit rate the share of pairs labelled 0 that do.

`lookup` fills one scope of a default cache on three local zones with mTLS, and times the lookups of
a new worker, including the read of a 2 KB response. Vectors are generated in advance, in 50 topics
whose prompts differ only in a number and have a cosine of about 0.97.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import numpy as np

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client.prompts import Embedder, PromptStore, SemanticCache, Verifier
from kvorum.client.prompts.semantic.embedder import DEFAULT_MODEL
from kvorum.tools.bench.certificates import Certificates
from tests import machine_lock

TOPICS: Final = 50
LOOKUPS: Final = 1_000


def rates(path: Path, embedder: Embedder, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a row of rates for each verifier."""
    lines = [line.split("\t")[-3:] for line in path.read_text(encoding="utf-8").split("\n")]
    pairs = [line for line in lines if len(line) == 3 and line[2] in ("0", "1")][: arguments.limit]
    same = np.array([label == "1" for _, _, label in pairs])
    verifiers = {"none": None, "rewording": Verifier(rewording=True), "default": Verifier()}
    matches: dict[str, list[bool]] = {name: [] for name in verifiers}
    for first, second, _ in pairs:
        left, right = embedder.unit_vector(first), embedder.unit_vector(second)
        near = left is not None and right is not None and left @ right >= arguments.threshold
        for name, verifier in verifiers.items():
            accepted = near and not (verifier and verifier.difference(first, second))
            matches[name].append(bool(accepted) or first == second)
    return [
        {
            "set": path.stem,
            "verifier": name,
            "same": int(same.sum()),
            "different": int((~same).sum()),
            "hits": int((same & matched).sum()),
            "false_hits": int((~same & matched).sum()),
            "hit_rate": round(float(np.mean(matched, where=same)), 4),
            "false_hit_rate": round(float(np.mean(matched, where=~same)), 4),
        }
        for name, matched in matches.items()
    ]


def lookup_times(connection: dict[str, Any], entries: int) -> list[dict[str, Any]]:
    """Fill a cache, and return a row for the filling and for each kind of lookup."""
    random = np.random.default_rng(0)
    topics = random.standard_normal((TOPICS, 384), np.float32)

    def vector(text: str) -> np.ndarray:
        noise = random.standard_normal(384, np.float32)
        return (
            topics[int(text.rsplit(maxsplit=1)[-1]) % TOPICS] + 0.17 * noise
            if "order" in text
            else noise
        )

    stored = [f"How do I track my order {number}" for number in range(entries)]
    numbers = random.integers(entries, size=LOOKUPS)
    queries = {
        "hit": [f"Hi, how do I track my order {number}" for number in numbers],
        "hint": [f"Hi, how do I track my order {number + entries}" for number in numbers],
        "miss": [f"What is the weather in district {number}" for number in numbers],
    }
    vectors = {text: vector(text) for texts in (stored, *queries.values()) for text in texts}
    embedder = Embedder(vectors.__getitem__, "generated")

    with PromptStore(**connection) as store, ThreadPoolExecutor(64) as pool:
        cache, start = SemanticCache(store, embedder), time.perf_counter()
        written = sum(pool.map(lambda text: cache.put(text, text.rjust(2000), model="m"), stored))
        fill = {"written": written, "puts_per_s": round(entries / (time.perf_counter() - start))}
    with PromptStore(**connection) as store:
        start = time.perf_counter()
        cache = SemanticCache(store, embedder)
        cache.sync()
        rows: list[dict[str, Any]] = [fill | {"start_s": round(time.perf_counter() - start, 2)}]
        for kind, texts in queries.items():
            times_ms, correct, cpu_s = [], 0, time.process_time()
            for number, text in zip(numbers, texts, strict=True):
                start = time.perf_counter()
                result = cache.lookup(text, model="m")
                times_ms.append(1000 * (time.perf_counter() - start))
                expected = stored[number].rjust(2000) if kind == "hit" else None
                correct += result.response == expected and bool(result.hint) == (kind == "hint")
            p50, p99 = np.percentile(times_ms, [50, 99]).round(2).tolist()
            rows.append(
                {
                    "lookup": kind,
                    "correct": correct / LOOKUPS,
                    "p50_ms": p50,
                    "p99_ms": p99,
                    "client_cpu_ms": round(1000 * (time.process_time() - cpu_s) / LOOKUPS, 2),
                }
            )
    return rows


def main() -> None:
    """Run one measurement and print its rows."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("measurement", choices=["rates", "lookup"])
    parser.add_argument("files", nargs="*", type=Path, help="labelled pairs")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--threshold", type=float, default=0.95)
    parser.add_argument("--limit", type=int, default=2_000, help="first pairs of each file")
    parser.add_argument("--entries", type=int, default=50_000)
    parser.add_argument("--plain", action="store_true", help="without TLS")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_intermixed_args()
    if arguments.measurement == "rates":
        embedder = Embedder.load(arguments.model)
        files = arguments.files or sorted(Path(__file__).parent.glob("texts/questions-*.tsv"))
        rows = [row for path in files for row in rates(path, embedder, arguments)]
    else:
        with tempfile.TemporaryDirectory() as directory:
            certificates = None if arguments.plain else Certificates(Path(directory))
            flags, tls = (certificates.flags, certificates.tls) if certificates else ({}, None)
            with LocalCluster(LocalSettings(node_flags=flags)) as cluster:
                connection = {"endpoints": cluster.endpoints, "zone": "a", "tls": tls}
                rows = lookup_times(connection, arguments.entries)
    lines = ("  ".join(f"{name}={value}" for name, value in row.items()) for row in rows)
    print(json.dumps(rows) if arguments.json else "\n".join(lines))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
