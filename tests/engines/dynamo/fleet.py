"""Conversations through Dynamo's router, on two of its vLLM workers with a host node each.

`python -m tests.engines.dynamo.fleet MODEL` prints a JSON object as its last line. Dynamo listens
on every interface, so run it in a network namespace. A worker's own cache holds about two of the
conversations, and a host node all.
"""

import contextlib
import json
import random
import sys
import tempfile
import urllib.request

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.tools.engine.process import ProcessGroup, metric, read_url
from kvorum.tools.local.ports import free_ports
from tests.engines.environments import engine_environment
from tests.engines.vllm.server import START_S, kvorum_config
from tests.integration.support.settling import eventually

CONVERSATIONS, TURNS = 20, 4
FIRST_TOKENS, TURN_TOKENS = 1_030, 128
PAGE_TOKENS = 32


class Process(ProcessGroup):
    start_s = START_S


def worker(model, pages, options, variables, directory):
    events = {"enable_kv_cache_events": True, "endpoint": f"ipc://{directory}/{options['host']}"}
    command = [
        *(sys.executable, "-m", "tests.engines.dynamo.worker", "--model", model),
        *("--served-model-name=tiny", "--dtype=float32", "--enforce-eager", "--max-model-len=2048"),
        *(f"--block-size={PAGE_TOKENS}", f"--num-gpu-blocks-override={pages}"),
        f"--kv-cache-memory-bytes={64 << 20}",
        "--distributed-executor-backend=uni",
        *("--kv-events-config", json.dumps(events)),
        *("--kv-transfer-config", json.dumps(kvorum_config(**options))),
    ]
    return Process(f"the worker of {options['host']}", command, variables)


def complete(url, prompt):
    """Return the id of the worker that has answered, its cached tokens, and its text."""
    body = {"model": "tiny", "prompt": prompt, "max_tokens": 2, "temperature": 0}
    body |= {"ignore_eos": True, "nvext": {"extra_fields": ["worker_id"]}}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)  # noqa: S310  # a loopback URL
    reply = json.loads(read_url(request))
    cached = (reply["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return reply["nvext"]["worker_id"]["decode_worker_id"], cached, reply["choices"][0]["text"]


def prompt_of(conversation, turn):
    return random.Random(conversation).choices(range(8, 500), k=FIRST_TOKENS + TURN_TOKENS * turn)


def converse(url):
    workers, stayed, cached_tokens, order = {}, 0, 0, random.Random(1)
    for turn in range(TURNS):
        for conversation in order.sample(range(CONVERSATIONS), CONVERSATIONS):
            worker_id, cached, text = complete(url, prompt_of(conversation, turn))
            stayed += workers.get(conversation) == worker_id
            workers[conversation] = worker_id
            cached_tokens += cached
            if not turn and not conversation:
                first_text = text
    return {
        "stayed": stayed,
        "workers": len(set(workers.values())),
        "cached_tokens": cached_tokens,
        "answers": [first_text, complete(url, prompt_of(0, 0))[2]],
    }


def wait_for_both(url):
    seen = set()

    def has_both():
        with contextlib.suppress(OSError):
            seen.add(complete(url, [9, 9, 9])[0])  # nothing of it is cached
        return len(seen) == 2

    return has_both


def main():
    model, pages = sys.argv[1:]
    http_port, *metrics_ports = free_ports(7)[::3]
    url = f"http://127.0.0.1:{http_port}"
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        settings = LocalSettings(zones=1, hosts=2, memory_bytes=256 << 20)
        cluster = stack.enter_context(LocalCluster(settings))
        variables = engine_environment() | {
            "DYN_DISCOVERY_BACKEND": "file",
            "DYN_FILE_KV": f"{directory}/discovery",
            "VLLM_ENABLE_V1_MULTIPROCESSING": "1",
            "VLLM_WORKER_MULTIPROC_METHOD": "fork",  # each process would import vLLM again
        }
        command = [sys.executable, "-m", "dynamo.frontend", "--router-mode=kv"]
        command += ["--http-host=127.0.0.1", f"--http-port={http_port}"]
        processes = [Process("Dynamo's frontend", command, variables)]
        for number, port in enumerate(metrics_ports):
            options = {"endpoints": cluster.endpoints[0], "host": f"host-{number}"}
            # A model this small computes faster than it loads.
            options |= {"break_even": False, "metrics_port": port}
            processes.append(worker(model, pages, options, variables, directory))
        for process in processes:
            stack.push(process.launch())
        has_both = wait_for_both(url)
        eventually(
            lambda: not any(process.check_running() for process in processes) and has_both(),
            "both workers answer",
            deadline_s=START_S,
            poll_s=1,
        )
        result = converse(url)
        pages = [read_url(f"http://127.0.0.1:{port}/metrics") for port in metrics_ports]
        result["loaded_tokens"] = sum(
            metric(page, "kvorum_client_cached_tokens_total") for page in pages
        )
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main()
