"""Drives the real scheduler and connectors of any vLLM release, with stamps in place of a model.

`python -m tests.engines.vllm.drive MODEL ENDPOINT` prints a JSON object of checks as its last line.
Each "computed" page is filled with a stamp of its prefix, and every page that a request starts
with must have the right one.
"""

import collections
import json
import secrets
import sys
import types
import zlib
from unittest import mock

import torch
import vllm
from vllm import SamplingParams
from vllm import config as configs
from vllm.distributed import kv_transfer, parallel_state
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.utils import allocate_kv_cache

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import KeyExtras
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.in_place import InPlaceReads
from tests.engines.vllm import engine_parts
from tests.engines.vllm.models import tokens
from tests.engines.vllm.router import Router, events_config
from tests.integration.support.prompts import delete_tail
from tests.integration.support.settling import eventually

BLOCK = 128
ATTENTION = {"block_size": BLOCK, "num_kv_heads": 2, "head_size": 16, "dtype": torch.float32}
STATE = {"block_size": BLOCK, "shapes": ((8192,),), "dtypes": (torch.float32,)}
MODELS = {
    "gemma4": (["window"] * 5 + ["full"]) * 10,
    "llama4": (["chunk"] * 3 + ["full"]) * 12,
    "qwen3_5": (["state"] * 3 + ["full"]) * 15,
}
"""The layers of real models, each with a small page."""
BURST = 16


def layer(kind, page_tokens=BLOCK):
    if kind == "state":
        return engine_parts.state_layer(STATE)
    policy = {"full": {}, "window": {"window": BLOCK}, "chunk": {"chunk": 2 * BLOCK}}[kind]
    return engine_parts.attention_layer(**ATTENTION | {"block_size": page_tokens}, **policy)


class Engine:
    """One engine with a GPU's defaults: a layout with strided views, and two steps in flight."""

    page_tokens = BLOCK

    def __init__(self, model, endpoint, kinds, step_tokens=2048, *, has_events=False, **options):
        self.kinds, self.model = kinds, torch.nn.LayerNorm(1)
        self.sign = 1
        self.first_checked = 0
        """The first token whose page must have this engine's stamp."""
        self.model_executor = types.SimpleNamespace(collective_rpc=self.collective_rpc)
        config = engine_parts.engine_config(
            configs.ModelConfig(model, skip_tokenizer_init=True, max_model_len=2048),
            configs.CacheConfig(block_size=BLOCK),
            {"endpoints": endpoint, "request_params": True, **options},
            has_state="state" in kinds,
            kv_events_config=events_config() if has_events else None,
        )
        config.cache_config.block_size = self.page_tokens  # a CPU would refuse a GPU's small pages
        config.scheduler_config.max_num_scheduled_tokens = step_tokens
        layers = {f"layers.{at}": layer(kind, self.page_tokens) for at, kind in enumerate(kinds)}
        engine_parts.add_modules(config, layers, kv_cache_dtype="auto")
        planned, (self.caches,) = engine_parts.plan_caches(
            config, [layers], len(layers) * (4 << 20)
        )
        layout = config.cache_config.get_resolved_kv_cache_layout()
        self.pages = allocate_kv_cache(self.caches, torch.device("cpu"), layout)
        kv_transfer.ensure_kv_transfer_initialized(config, self.caches)
        self.worker = kv_transfer.get_kv_transfer_group()
        self.worker.register_kv_caches(self.pages)
        self.scheduler = AsyncScheduler(
            config, planned, StructuredOutputManager(config), self.page_tokens
        )
        formats = {(0, 0): self.worker.get_handshake_metadata()}
        self.scheduler.connector.set_xfer_handshake_metadata_pp_aware(formats)

    def collective_rpc(self, method, _timeout=None, args=(), _kwargs=None):
        return [method(types.SimpleNamespace(get_model=lambda: self.model), *args)]

    def collect(self, prompts, params=None):
        """Run requests that arrive together and their saves, and return their cached tokens."""
        hasher = kv_cache_utils.get_request_block_hasher(self.page_tokens, sha256)
        extra = params and {"kv_transfer_params": {"kvorum": params}}
        sampling = SamplingParams(max_tokens=1, extra_args=extra)
        names = [secrets.token_hex(8) for _ in prompts]
        requests = {
            name: Request(name, prompt, sampling, None, block_hasher=hasher)
            for name, prompt in zip(names, prompts, strict=True)
        }
        for request in requests.values():
            self.scheduler.add_request(request)
        in_flight, starts = collections.deque(), {}
        while self.scheduler.has_requests() or in_flight:
            if self.scheduler.has_requests():
                step = self.scheduler.schedule()
                for name, count in step.num_scheduled_tokens.items():
                    starts.setdefault(name, requests[name].num_computed_tokens - count)
                in_flight.append((step, self._execute(step, requests)))
            if len(in_flight) == 2 or not self.scheduler.has_requests():
                self.scheduler.update_from_output(*in_flight.popleft())
        return [starts[name] for name in names]

    def serve(self, prompt, params=None):
        """Run a request, its saves and its pins, close the engine, and return the cached tokens."""
        (cached,) = self.collect([prompt], params)
        if params:
            side = self.scheduler.connector._scheduler
            keys = side.finder.block_keys().restored(prompt[: params["pin_tokens"]], KeyExtras())
            stat = ChainOps(side.client).stat
            eventually(lambda: keys and all(block.pinned for block in stat(keys)), "the pin")
        self.close()
        return cached

    def close(self):
        self.scheduler.shutdown()
        kv_transfer.ensure_kv_transfer_shutdown()

    def _execute(self, step, requests):
        worker, scheduled = self.worker, [requests[name] for name in step.num_scheduled_tokens]
        worker.handle_preemptions(step.kv_connector_metadata)
        worker.bind_connector_metadata(step.kv_connector_metadata)
        for request in scheduled:
            end = request.num_computed_tokens
            self._compute(request, end - step.num_scheduled_tokens[request.request_id], end)
        worker.start_load_kv(None)
        worker.wait_for_save()
        sampled = {
            request.request_id: [9] * (request.num_computed_tokens >= request.num_prompt_tokens)
            for request in scheduled
        }
        output = engine_parts.step_output(worker, step.finished_req_ids, sampled)
        worker.clear_connector_metadata()
        return output

    def _compute(self, request, begin, end):
        prompt, size = request.prompt_token_ids, self.page_tokens
        tables = self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        for group, table in zip(self.caches.kv_cache_groups, tables, strict=True):
            # Chunked attention needs no page at the start of a chunk.
            is_needed = begin % (2 * BLOCK) if "chunk" in self.kinds else begin
            assert not is_needed or table[(begin - 1) // size], "the last cached page is missing"
            for name in {group.layer_names[0], group.layer_names[-1]}:
                for at, page_id in enumerate(table[: -(-end // size)]):
                    inputs = name, prompt[: (at + 1) * size], self.model.weight.item()
                    stamp = self.sign * (zlib.crc32(repr(inputs).encode()) % 127 + 1)
                    page = self.pages[name][page_id]
                    if page_id and at >= begin // size:  # page 0 is vLLM's null block
                        page.fill_(stamp)
                    is_checked = page_id and at * size >= self.first_checked
                    assert not is_checked or (page == stamp).all(), f"wrong page {at} of {name}"


class SmallPageEngine(Engine):
    """An engine with a GPU's pages, whose rows are stored in packs."""

    page_tokens = 16


def check(model, endpoint, kinds):
    def serve(prompt, params=None):
        return Engine(model, endpoint, kinds).serve(prompt, params)

    def serve_updated(prompt):
        engine = Engine(model, endpoint, kinds)
        engine.collective_rpc(lambda worker: worker.get_model().weight.data.neg_())
        assert engine.scheduler.reset_prefix_cache()
        return engine.serve(prompt)

    run = secrets.token_hex()
    prompt = tokens(700, run)
    restored = [serve(prompt), serve(prompt)]
    updated = [serve_updated(prompt), serve_updated(prompt)]
    with mock.patch.object(InPlaceReads, "read", engine_parts.fail_load):
        failed = serve(prompt)
    shared = [serve(tokens(600, f"{run} system") + tokens(400, f"{run} {at}")) for at in range(3)]
    serve(tokens(600, f"{run} pin") + tokens(400, 1), {"pin_tokens": 600})
    pinned = serve(tokens(600, f"{run} pin") + tokens(400, 2))
    return restored == updated == [0, 640] and failed == 0 and shared[2] == pinned == 512


def check_burst(model, endpoint, kinds):
    """Prompts that arrive together all hit, and so does one of the model's whole length."""
    run = secrets.token_hex()
    prompts, long = [tokens(700, f"{run} {at}") for at in range(BURST)], tokens(2000, run)
    cached = []
    for batches in ([[prompt] for prompt in prompts], [prompts]):
        engine = Engine(model, endpoint, kinds, break_even=False)
        engine.scheduler.connector._scheduler.auditor.is_enabled = False  # it could shorten a hit
        cached.append([count for batch in [*batches, [long]] for count in engine.collect(batch)])
        engine.close()
    sys.stderr.write(f"cached tokens of a burst: {cached}\n")
    return cached == [[0] * (BURST + 1), [640] * BURST + [1920]]


def check_packs(model, endpoint):
    """A conversation hits to the row, although its steps and turns end inside packs."""
    prompt, cached, is_packed = tokens(1500, secrets.token_hex()), [], True
    for length in (700, 710, 1000, 1500, 1500):
        engine = SmallPageEngine(model, endpoint, ["window", "full"], step_tokens=200)
        side = engine.scheduler.connector._scheduler
        side.load_policy.break_even.observe_prefill(640, 60.0)  # stamps take no time
        cached += engine.collect([prompt[:length]])
        found = side.finder.find(prompt[:length], KeyExtras())
        is_packed &= [*map(found.packed, found.leading)] == [length // 512 * 32]
        engine.close()
    sys.stderr.write(f"cached tokens with packs: {cached}\n")
    return is_packed and cached == [0, 688, 704, 992, 1488]


def check_pinned_packs(model, endpoint):
    """A pin that ends inside a pack hits to the row, and counts with the size of its rows."""
    system, kinds = tokens(600, secrets.token_hex()), ["window", "full"]
    # Its own namespace has no other pins. The limit is above 37 rows and a window of 8.
    options = {"weights_revision": secrets.token_hex(), "pin_bytes_max": 48 * (4 << 10)}
    SmallPageEngine(model, endpoint, kinds, **options).serve(
        system + tokens(400, 1), {"pin_tokens": 600}
    )
    return SmallPageEngine(model, endpoint, kinds, **options).serve(system + tokens(400, 2)) == 592


def check_audit_of_packs(model, endpoint):
    """An audit that starts inside a pack compares it, and names it if it differs."""
    with mock.patch("kvorum.client.engines.vllm.formats.row_audit._PROMPTS_PER_START", 1):
        return check_audit(model, endpoint, ["window", "full"], SmallPageEngine, 700, start=560)


def check_audit(model, endpoint, kinds, engine=Engine, length=BLOCK + 9, start=0):
    """An audit accepts right stamps, and rejects those of other weights."""
    prompts, results = [tokens(length, secrets.token_hex()) for _ in range(2)], []
    writer = engine(model, endpoint, kinds)
    writer.collect(prompts)
    writer.close()
    reader = engine(model, endpoint, kinds)
    policy = reader.scheduler.connector._scheduler.auditor.policy
    policy.admit = lambda *_, **__: True
    policy._short.hits = 16  # an audit is due, so each lookup finds where it can start
    policy.observe_result = lambda *, differs: results.append(differs)
    cached = reader.collect(prompts[:1])
    reader.sign = -1
    reader.first_checked = start
    cached += reader.collect(prompts[1:])
    reader.close()
    return cached == [start, start] and results == [False, True]


def check_new_origin(model, endpoint, kinds):
    """A request whose hashes change during its load starts again, and gets its hit."""
    prompt = tokens(700, secrets.token_hex())
    Engine(model, endpoint, kinds).serve(prompt)
    engine, loads = Engine(model, endpoint, kinds), []
    side = engine.scheduler.connector._scheduler
    side.provenance.adapters.is_enabled = True
    side.provenance.adapters.refresh = lambda **_: None
    start_load = side.load_policy.start_load

    def invalidate_once(*arguments):
        if not loads:
            side.provenance.origins.invalidate_all()
        loads.append(arguments)
        return start_load(*arguments)

    side.load_policy.start_load = invalidate_once
    return engine.serve(prompt) == 640 and len(loads) == 2


def check_events(model):
    """A router learns of the pages on the host node, and of their deletion."""
    with LocalCluster(LocalSettings(zones=1, hosts=1, memory_bytes=64 << 20)) as cluster:
        for kinds in (["full", "full"], ["window", "full"], ["state", "full"]):
            cls = Engine if "state" in kinds else SmallPageEngine
            engine = cls(model, cluster.endpoints[0], kinds, has_events=True, host="host-0")
            router, prompt = Router(engine.scheduler), tokens(1_100, secrets.token_hex())
            side = engine.scheduler.connector._scheduler
            spans = side.finder.spans()
            engine.collect([prompt])
            wait_for_credit(engine, router, prompt, 1_024)
            delete_tail(side.client, spans.keys(prompt, KeyExtras()), 512 // spans.tokens)
            wait_for_credit(engine, router, prompt, 512)
            side.provenance.origins.invalidate_all()
            engine.collect([[9, 9]])
            assert (router.credit(prompt, "GPU"), router.credit(prompt)) == (0, 512)
            engine.collect([prompt])
            wait_for_credit(engine, router, prompt, 1_024)
            engine.close()
    return True


def wait_for_credit(engine, router, prompt, expected):
    def has_credit():
        engine.collect([[9, 9]])  # vLLM publishes only after a step
        return router.credit(prompt) == expected

    eventually(has_credit, f"a credit of {expected} tokens", deadline_s=120)


def main():
    model, endpoint = sys.argv[1:]
    engine_parts.extend_time_limits()
    parallel_state._TP = parallel_state._PP = engine_parts.process_group()
    with mock.patch.object(vllm, "__version__", "dev"):  # as a later release is checked
        releases.check()
    kv_cache_utils.init_none_hash(sha256)
    result = {
        name: all(run(model, endpoint, kinds) for run in (check, check_audit, check_new_origin))
        for name, kinds in {
            "full_attention": ["full", "full"],
            "sliding_window": ["window", "full"],
            "chunked_attention": ["chunk", "full"],
            "recurrent_state": ["state", "full"],
        }.items()
    }
    for run in (check_packs, check_pinned_packs, check_audit_of_packs):
        result[run.__name__.removeprefix("check_")] = run(model, endpoint)
    result["events"] = check_events(model)
    for name, kinds in MODELS.items():
        result[f"burst_{name}"] = check_burst(model, endpoint, kinds)
    sys.stdout.write(f"\n{json.dumps({'version': vllm.__version__} | result)}\n")


if __name__ == "__main__":
    main()
