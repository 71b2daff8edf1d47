"""Three real vLLM servers: one without a cache, and two that share KV through three zones.

After them come the model families, the releases, and the tests of this directory.
"""

import contextlib
import itertools
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import free_ports
from tests.engines.environments import python_of, run_module, run_pytest
from tests.engines.lmcache.server import LmcacheServer, redis_l2
from tests.engines.prompts import KINDS, prompt
from tests.engines.report import Report
from tests.engines.vllm.server import Completion, VllmServer, kvorum_config, read_url

BLOCK_TOKENS = 128
SHORT, LONG = 1_024 + 16, 6_144 + 16
"""A cached prefix and a question."""
LENGTHS = [SHORT] * 6 + [LONG] * 3 + [130, 200, 256, 300, 385, 400, 512, 555, 640, 777, 2_100]
NEW_TOKENS = 12
PEER_ROUNDS = 9


class Case(NamedTuple):
    """One prompt on the server without a cache, on the writer, and then on the reader."""

    prompt: list[int]
    plain: Completion
    miss: Completion
    hit: Completion
    plain_s: float
    miss_s: float

    @property
    def cacheable(self):
        return min(len(self.prompt) - 1, len(self.prompt) // BLOCK_TOKENS * BLOCK_TOKENS)

    def is_restored(self, completion):
        """Return whether all of the prompt hit, or all but the block of an audit."""
        return completion.cached_tokens in (
            self.cacheable,
            (self.cacheable - 1) // BLOCK_TOKENS * BLOCK_TOKENS,
        )


def progress(text):
    sys.stderr.write(f"{text}\n")


def reset(server):
    """Empty a server's prefix cache before a timed request."""
    server.reset_prefix_cache()
    # The connector checksums the weights at the first request after a reset, which an ordinary
    # request does not wait for. This prompt is shorter than a block, so it caches nothing.
    server.complete([1, 2, 3], 1)


def run_case(tokens, plain, writer, reader, *, writer_first):
    results = {}
    for server in (writer, plain) if writer_first else (plain, writer):
        started = time.perf_counter()
        completion = server.complete(tokens, NEW_TOKENS)
        server.reset_prefix_cache()  # waits for the saves, which so count as overhead
        results[server] = completion, time.perf_counter() - started
        reset(server)
    (cold, plain_s), (miss, miss_s) = results[plain], results[writer]
    case = Case(tokens, cold, miss, reader.complete(tokens, NEW_TOKENS), plain_s, miss_s)
    reset(reader)
    progress(
        f"{len(tokens)} tokens: TTFT {cold.ttft_s:.2f} s without a cache, {miss.ttft_s:.2f} s on a "
        f"miss, {case.hit.ttft_s:.2f} s with {case.hit.cached_tokens} cached"
    )
    return case


def compare_with_lmcache(cases, reader):
    """Return the median TTFT of Kvorum over that of LMCache with Redis, by prompt length."""
    ratios = {}
    with redis_l2() as redis, LmcacheServer(redis) as lmcache, lmcache.vllm() as peer:
        for length in (SHORT, LONG):
            case = next(case for case in cases if len(case.prompt) == length)
            peer.complete(case.prompt, 1)
            times = {reader: [], peer: []}
            for _, server in itertools.product(range(PEER_ROUNDS), times):
                reset(peer)
                reset(reader)
                lmcache.clear_l1()
                hit = server.complete(case.prompt, 1)
                assert case.is_restored(hit), (server is peer, hit)
                times[server].append(hit.ttft_s)
            ratios[length] = round(median(times[reader]) / median(times[peer]), 2)
    return ratios


def run_under_fault(server, cases, fault):
    """Start `fault` while requests run, then repeat them; return whether all outputs are right."""
    with ThreadPoolExecutor(len(cases)) as pool:
        running = [pool.submit(server.complete, case.prompt, NEW_TOKENS) for case in cases]
        time.sleep(0.02)
        fault()
        outputs = [request.result() for request in running]
    server.reset_prefix_cache()
    after = [server.complete(case.prompt, NEW_TOKENS) for case in cases]
    server.reset_prefix_cache()
    pairs = zip(outputs + after, cases * 2, strict=True)
    return all(one.token_ids == case.plain.token_ids for one, case in pairs), after


def run_faults(cluster, reader, cases):
    """Kill the reader's zone, then hang and kill the others."""
    cases = [case for case in cases if 256 <= len(case.prompt) <= 400]
    zones = {member.zone: cluster.process(member.name) for member in cluster.members}
    zone_ok, after = run_under_fault(reader, cases, zones.pop("b").kill)
    hung_ok, _ = run_under_fault(reader, cases, lambda: [one.pause() for one in zones.values()])
    dead_ok, dead = run_under_fault(reader, cases, lambda: [one.kill() for one in zones.values()])
    return {
        "correct_without_a_zone": zone_ok,
        "hits_without_a_zone": all(map(Case.is_restored, cases, after)),
        "correct_with_a_hung_cluster": hung_ok,
        "correct_without_the_cluster": dead_ok and not any(one.cached_tokens for one in dead),
    }


def ttft_ratio(cases, length):
    ratios = [case.plain.ttft_s / case.hit.ttft_s for case in cases if len(case.prompt) == length]
    return round(median(ratios), 1)


def compare_servers():
    """Return the report of the three servers and of the comparison with LMCache."""
    skipped = ["CUDA streams and pinned buffers: no GPU", "image inputs: tested with audio instead"]
    (metrics_port,) = free_ports(1)
    details = {}
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(LocalSettings(memory_bytes=2 << 30)))
        endpoint = cluster.endpoints[0]
        servers = plain, writer, reader = (
            VllmServer(),
            VllmServer(kvorum_config(endpoints=endpoint, zone="a")),
            VllmServer(kvorum_config(endpoints=endpoint, zone="b", metrics_port=metrics_port)),
        )
        for server in servers:
            stack.callback(server.launch().close)
        for server in servers:
            stack.enter_context(server).complete(prompt("en", 100, "warm-up"), 2)
        version = re.search(r'"version":\s*"(.*?)"', read_url(f"{plain.url}/version"))[1]
        cases = [
            run_case(prompt(KINDS[at % 3], length, at), *servers, writer_first=at % 2)
            for at, length in enumerate(LENGTHS)
        ]
        plain.close()
        writer.close()
        metrics = read_url(f"http://127.0.0.1:{metrics_port}/metrics")
        cached = float(
            re.search(r"^kvorum_client_cached_tokens_total (\S+)", metrics, re.MULTILINE)[1]
        )
        if python_of("vllm").parents[2].joinpath("lmcache").exists():
            ratios = compare_with_lmcache(cases, reader)
            details = {"ttft_vs_lmcache_1k": ratios[SHORT], "ttft_vs_lmcache_6k": ratios[LONG]}
        else:
            skipped.append("comparison with LMCache and Redis: no lmcache environment")
        checks = run_faults(cluster, reader, cases)
    checks["outputs_identical"] = all(
        case.plain.token_ids == case.miss.token_ids == case.hit.token_ids for case in cases
    )
    checks["cached_tokens_reported"] = all(
        not case.miss.cached_tokens and case.is_restored(case.hit) for case in cases
    )
    checks["metrics_exported"] = cached == sum(case.hit.cached_tokens for case in cases)
    return Report(
        engine="vllm",
        version=version,
        passed=all(checks.values()),
        outputs_identical=checks.pop("outputs_identical"),
        ttft_ratio_p50=ttft_ratio(cases, SHORT),
        overhead_no_reuse=round(
            sum(case.miss_s for case in cases) / sum(case.plain_s for case in cases), 3
        ),
        skipped=skipped,
        details={"ttft_ratio_6k": ttft_ratio(cases, LONG)} | details | checks,
    )


def run():
    report = compare_servers()
    progress(report)  # an error in a later part would lose it
    report.models = run_module("vllm", "tests.engines.vllm.families")
    report.releases = run_module("vllm", "tests.engines.vllm.wheels")
    checks = {
        "models_passed": all(model["passed"] for model in report.models),
        "releases_passed": bool(report.releases) and all(one["passed"] for one in report.releases),
        "tests_passed": run_pytest("vllm", Path(__file__).parent),
    }
    report.details |= checks
    report.passed = report.passed and all(checks.values())
    return report
