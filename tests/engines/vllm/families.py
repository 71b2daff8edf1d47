"""Two vLLM servers of each model family share KV through three zones with mutual TLS.

`python -m tests.engines.vllm.families [FAMILY...]` runs in vLLM's environment, and prints a
JSON list as its last line. The connector has its default options.
"""

import asyncio
import contextlib
import json
import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.formats.row_names import Row, RowGrid, RowGroup, Run, part_names
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests import failure_report, machine_lock
from tests.engines.vllm.models import FAMILIES, save_family, tokens
from tests.engines.vllm.server import VllmServer, kvorum_config
from tests.integration.support.settling import eventually

LENGTH = 700


class Output(NamedTuple):
    token_ids: list[int]
    logprobs: list[float]
    cached_tokens: int
    kv_transfer_params: dict | None

    def equals(self, other):
        errors = (abs(a - b) for a, b in zip(self.logprobs, other.logprobs, strict=True))
        return self.token_ids == other.token_ids and max(errors) < 1e-3


class TinyServer(VllmServer):
    """A server of one of the small models."""

    def __init__(self, model, kind, transfer_config, *, flags=(), environment=None):
        arguments = {"max_model_len": 2048, "kv_cache_memory_bytes": 64 << 20} | FAMILIES[
            kind
        ].arguments
        flags = [
            *flags,
            *(f"--{name.replace('_', '-')}={value}" for name, value in arguments.items()),
        ]
        variables = {
            "TORCHDYNAMO_DISABLE": "1",
            "VLLM_USE_AOT_COMPILE": "0",
            "VLLM_ENABLE_V1_MULTIPROCESSING": "1",
        }
        super().__init__(
            transfer_config,
            model=model,
            flags=["--skip-tokenizer-init", "--return-tokens-as-token-ids", *flags],
            environment=variables | (environment or {}),
        )

    def generate(self, prompt, **fields):
        body = {"prompt": prompt, "max_tokens": 8, "temperature": 0, "ignore_eos": True}
        reply = self.post(
            "/v1/completions", body | {"logprobs": 0, "return_token_ids": True} | fields
        )
        (choice,) = reply["choices"]
        cached = (reply["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        logprobs = choice["logprobs"]["token_logprobs"]
        return Output(choice["token_ids"], logprobs, cached, reply.get("kv_transfer_params"))


def row_parts(prompt, block_tokens, number, part=0, *, in_pack=True):
    """Return the name of one part of a row's run, for each of the two groups of a small model.

    It is not known which has full attention, so `in_pack` names a row's whole pack in both.
    """
    names = []
    for full in (0, 1):
        groups = {at: RowGroup(block_tokens, is_sparse=at != full, extra_rows=0) for at in (0, 1)}
        grid = RowGrid(groups)
        rows = grid.names(prompt, KeyExtras())
        row = Row(full, number % len(rows[full]))
        pack = grid.pack_of(row)
        run = pack if in_pack and pack.last.number < len(rows[full]) else Run(*row, 1)
        names.append(run.name(rows))
    return part_names(names, part)


class Stored:
    """A client of the namespace that a server uses."""

    def __init__(self, server, options):
        started = re.search(
            r"namespace=(\S+) format=(\w+) block_tokens=(\d+)(?: parts=(\d+))?", server.log
        )
        name, self.format, self._block_tokens = started[1], started[2], int(started[3])
        self._parts = int(started[4] or 0)
        self.cacheable = LENGTH - LENGTH % self._block_tokens
        settings = ConnectorSettings.parse(options | {"namespace": name})

        async def describe():
            async with settings.open_admin() as admin:
                return (await admin.namespace(name)).fingerprint

        self.client = settings.open_client(asyncio.run(describe()))

    def _locate(self, prompt, number, part=0):
        def locate(in_pack):
            names = row_parts(prompt, self._block_tokens, number, part, in_pack=in_pack)
            return OpaqueOps(self.client).lookup(names, 0, 0.0)

        return [pack or row for pack, row in zip(locate(True), locate(False), strict=True)]

    def _state_group(self, prompts):
        """Return the group that lacks first rows. A single prompt may keep its own for audits."""
        firsts = [self._locate(prompt, 0) for prompt in prompts]
        (group,) = (group for group in (0, 1) if not all(rows[group] for rows in firsts))
        return group

    def has(self, prompt):
        if self.format == "blocks":
            return self.client.lookup(prompt).tokens == self.cacheable
        return all(all(self._locate(prompt, -1, part)) for part in range(self._parts))

    def zero_state(self, prompt, all_prompts):
        """Overwrite the window or recurrent state with zeros; without rows, all blocks."""
        if self.format == "blocks":
            blocks = [bytes(block.size_bytes) for block in self.client.lookup(prompt).blocks]
            assert self.client.store(prompt, blocks, overwrite=True)
        else:
            group = self._state_group(all_prompts)
            name = row_parts(prompt, self._block_tokens, -1, in_pack=False)[group]
            size = self._locate(prompt, -1)[group].size_bytes
            zeros = OpaqueBlock(name, [memoryview(bytes(size))], size)
            assert OpaqueOps(self.client).store([zeros], self._block_tokens)


@contextlib.contextmanager
def two_servers(directory, kind, *, writer_flags=(), **more):
    """Yield a cluster, a writer in zone a, a reader in zone b, and a client in zone b."""
    model, certificates = save_family(directory / "model", kind), Certificates(directory)
    with contextlib.ExitStack() as stack:
        settings = LocalSettings(memory_bytes=128 << 20, node_flags=certificates.flags)
        cluster = stack.enter_context(LocalCluster(settings))
        options = {f"tls_{name}": path for name, path in certificates.paths.items()}
        options["endpoints"] = list(cluster.endpoints)
        servers = [
            TinyServer(model, kind, kvorum_config(**options, **more, zone=zone), flags=flags)
            for zone, flags in (("a", writer_flags), ("b", ()))
        ]
        for server in servers:
            stack.callback(server.launch().close)
        writer, reader = (stack.enter_context(server) for server in servers)
        stored = Stored(writer, options | {"zone": "b"})
        stack.callback(stored.client.close)
        yield cluster, writer, reader, stored


def compute(writer, stored, prompts):
    """Return the writer's outputs without a hit, once their KV is in the cluster."""
    outputs = [writer.generate(prompt) for prompt in prompts]
    assert not any(output.cached_tokens for output in outputs)
    eventually(lambda: all(map(stored.has, prompts)), "the prompts are stored", deadline_s=60)
    return outputs


def check_family(directory, kind):
    intact, zeroed, *others = prompts = [tokens(LENGTH, at) for at in range(8)]
    with two_servers(directory, kind) as (cluster, writer, reader, stored):
        cold = compute(writer, stored, prompts)
        stored.zero_state(zeroed, prompts)
        warm, wrong = reader.generate(intact), reader.generate(zeroed)
        with ThreadPoolExecutor(len(others)) as threads:
            running = [threads.submit(reader.generate, prompt) for prompt in others[:3]]
            time.sleep(0.01)
            cluster.kill_zone("b")
            after = [request.result() for request in running] + [*map(reader.generate, others[3:])]
    result = {
        "name": kind,
        "format": stored.format,
        "cached_tokens": warm.cached_tokens,
        "logprobs_equal": warm.equals(cold[0]),
        "zeroed_state_detected": wrong.cached_tokens == stored.cacheable
        and not wrong.equals(cold[1]),
        # A batch rounds differently in bfloat16, so compare only the requests that ran alone.
        "correct_without_a_zone": all(len(output.token_ids) == 8 for output in after)
        and all(map(Output.equals, after[3:], cold[5:])),
    }
    is_expected = (stored.format, warm.cached_tokens) == (FAMILIES[kind].format, stored.cacheable)
    return result | {"passed": is_expected and all(result.values())}


def check_tensor_parallel_sizes(directory):
    flags, prompt = ["--tensor-parallel-size=2"], tokens(LENGTH, "ranks")
    with two_servers(directory, "gemma3_text", writer_flags=flags, canonical_layout=True) as (
        _,
        writer,
        reader,
        stored,
    ):
        (cold,), warm = compute(writer, stored, [prompt]), reader.generate(prompt)
    return {
        "name": "gemma3_text, stored at TP 2 and loaded at TP 1 with canonical_layout",
        "format": stored.format,
        "cached_tokens": warm.cached_tokens,
        "logprobs_equal": warm.equals(cold),
        "passed": warm.equals(cold) and warm.cached_tokens == stored.cacheable,
    }


def main():
    results = []
    for kind in sys.argv[1:] or [*FAMILIES, "ranks"]:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            is_family = kind in FAMILIES
            results.append(
                check_family(directory, kind)
                if is_family
                else check_tensor_parallel_sizes(directory)
            )
        sys.stderr.write(f"{results[-1]}\n")
        if not results[-1]["passed"]:
            failure_report.show()
    sys.stdout.write(f"\n{json.dumps(results)}\n")


if __name__ == "__main__":
    machine_lock.acquire()
    with failure_report.on_failure():
        main()
