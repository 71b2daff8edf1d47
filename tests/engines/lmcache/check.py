"""vLLM -> LMCache -> Kvorum by the plugin and by LMCache's `resp` adapter; the L2 benchmark."""

import json
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import engine_environment, python_of, run_pytest
from tests.engines.lmcache.server import (
    CHUNK_TOKENS,
    LmcacheServer,
    kvorum_l2,
    lmcache_command,
    redis_l2,
    resp_l2,
)
from tests.engines.prompts import KINDS, prompt
from tests.engines.report import Report
from tests.engines.vllm.server import VllmServer

CACHED_TOKENS = 4 * CHUNK_TOKENS
NEW_TOKENS = 16
BENCH_RUNS = 3
BENCH_FLAGS = {
    "256KiB": ("--rounds", "20"),  # the benchmark's default size
    "5760KiB": ("--rounds", "5", "--num-keys", "16", "--data-size-kb", "5760"),  # a real chunk
}


def _warm_up(*servers):
    for server in servers:
        server.complete(prompt("en", 64, 0), 2)


def _fill(l2_adapter, prompts, plain=None):
    """Run the prompts on a new LMCache and vLLM, and alternately on `plain`; store their KV."""
    with LmcacheServer(l2_adapter) as lmcache, lmcache.vllm() as server:
        servers = [server] if plain is None else [server, plain]
        _warm_up(*servers)
        completions = [[one.complete(ids, NEW_TOKENS) for one in servers] for ids in prompts]
        server.reset_prefix_cache()
        lmcache.clear_l1()
    return list(zip(*completions, strict=True))


def _restore(l2_adapter, prompts):
    with LmcacheServer(l2_adapter) as lmcache, lmcache.vllm() as server:
        _warm_up(server)
        return [server.complete(ids, NEW_TOKENS) for ids in prompts]


def _bench_load(l2_adapter, flags):
    """Return the median load time of `lmcache bench l2` in ms, and whether all keys loaded."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "bench.json")
        command = lmcache_command("bench", "l2", "--l2-adapter", json.dumps(l2_adapter), *flags)
        command += ["--no-skip-verify", "--quiet", "--format", "json", "--output", output]
        done = subprocess.run(
            command, env=engine_environment(), capture_output=True, timeout=600, check=False
        )
        assert output.exists(), done.stderr.decode(errors="replace")
        sections = json.loads(output.read_text())["metrics"].values()
    (load,) = (one for one in sections if one.get("operation") == "Load")
    is_complete = not done.returncode and load["total_success"] == load["total_keys"]
    return load["duration_p50_ms"], is_complete


def bench():
    """Compare the plugin with LMCache's adapter on Redis, alternately; return (details, ok)."""
    details, is_complete = {}, True
    for size, flags in BENCH_FLAGS.items():
        with LocalCluster(LocalSettings(memory_bytes=1 << 30)) as cluster, redis_l2() as redis:
            adapters = (kvorum_l2(endpoints=cluster.endpoints), redis)
            runs = [[_bench_load(one, flags) for one in adapters] for _ in range(BENCH_RUNS)]
        is_complete &= all(ok for pair in runs for _, ok in pair)
        kvorum_ms, redis_ms = (
            statistics.median(ms for ms, _ in side) for side in zip(*runs, strict=True)
        )
        details[f"bench_l2_load_{size}"] = {
            "kvorum_ms": kvorum_ms,
            "redis_ms": redis_ms,
            "ratio": round(redis_ms / kvorum_ms, 2),
        }
    return details, is_complete


def _ttft_ratio(slow, fast):
    return round(statistics.median(a.ttft_s / b.ttft_s for a, b in zip(slow, fast, strict=True)), 2)


def _version():
    code = "import importlib.metadata as installed; print(installed.version('lmcache'))"
    return subprocess.check_output([python_of("lmcache"), "-c", code], text=True).strip()


def run():
    # Importing LMCache already uses deprecated parts of OpenTelemetry.
    tests_pass = run_pytest("lmcache", Path(__file__).parent, "-Wignore::DeprecationWarning")
    prompts = [prompt(kind, CACHED_TOKENS + 16, 1) for kind in KINDS]
    with LocalCluster(LocalSettings(memory_bytes=512 << 20, resp=True)) as cluster:
        plugin, resp = kvorum_l2(endpoints=cluster.endpoints), resp_l2(cluster.resp_endpoints[0])
        with VllmServer() as plain:
            missed, expected = _fill(plugin, prompts, plain)
        restored = {"plugin": _restore(plugin, prompts)}
        _fill(resp, prompts)
        restored["resp"] = _restore(resp, prompts)
    identical = all(
        [one.token_ids for one in got] == [one.token_ids for one in expected]
        for got in (missed, *restored.values())
    )
    cached = {name: [one.cached_tokens for one in got] for name, got in restored.items()}
    all_restored = all(set(counts) == {CACHED_TOKENS} for counts in cached.values())
    skipped = ["in-process mode inside vLLM needs a GPU; it is tested through its StorageManager"]
    details, bench_passes = {}, True
    if shutil.which("redis-server"):
        details, bench_passes = bench()
    else:
        skipped.append("lmcache bench l2: redis-server is not installed")
    return Report(
        engine="lmcache",
        version=_version(),
        passed=tests_pass and identical and all_restored and bench_passes,
        outputs_identical=identical,
        ttft_ratio_p50=_ttft_ratio(expected, restored["plugin"]),
        overhead_no_reuse=_ttft_ratio(missed, expected),
        skipped=skipped,
        details={
            "plugin_tests_pass": tests_pass,
            "cached_tokens_after_restart": cached,
            "ttft_ratio_p50_resp": _ttft_ratio(expected, restored["resp"]),
            **details,
        },
    )
