"""The quick tests' fakes of the tier route and of KV events behave like vLLM's classes.

Each test runs the same operations on both, and compares what the connector can observe.
"""

import random
import secrets
from types import SimpleNamespace

import msgspec
import pytest
from vllm import SamplingParams
from vllm.distributed import kv_events, parallel_state
from vllm.lora.request import LoRARequest
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.kv_offload.base import ReqContext, ScheduleEndContext
from vllm.v1.kv_offload.tiering import manager as tiering
from vllm.v1.request import Request

from kvorum.client.engines.vllm.tier.host_keys import PrimaryTier
from kvorum.client.engines.vllm.tier.scheduler import JobEnd, TierScheduler
from kvorum.client.engines.vllm.tier.secondary import KvorumTier, VllmPrimaryTier
from tests.engines.vllm import drive, engine_parts
from tests.engines.vllm.models import save_model, tokens
from tests.integration.vllm import fake_events, tier_engine
from tests.integration.vllm.fake_offloading import FakeContext, FakeHostCache, FakeManager
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, lora, missing_members

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

SLOTS = 8


@pytest.fixture(autouse=True)
def first_hash():
    if not hasattr(kv_cache_utils, "NONE_HASH"):
        kv_cache_utils.init_none_hash(sha256)


class ScriptedScheduler:
    """Logs the calls that a `TierScheduler` would get, and ends the jobs in `results`."""

    def __init__(self, log, keys):
        self.running = []
        self.results = []
        self._log = log
        self._keys = keys

    def has(self, key, _context):
        return self._keys.index(key) % 4

    def load(self, job):
        rows = [self._keys.index(key) for key in job.keys]
        assert len(set(job.chunk_ids.tolist())) == len(set(rows))
        self._log.append(("job", job.is_promotion, job.req_context.req_id, rows))
        self.running.append(job)

    save = load

    def take_results(self):
        results, self.results = self.results, []
        return results

    def drain(self):
        self.results += [JobEnd(job.job_id, is_complete=True) for job in self.running]
        self.running.clear()

    def forget(self, request_id):
        self._log.append(("forget", request_id))


def real_manager():
    memory = memoryview(bytearray(SLOTS * 4)).cast("B", (SLOTS, 4))
    region = SimpleNamespace(create_kv_memoryview=lambda: memory)
    tier = KvorumTier(offloading_spec=None, primary_kv_view=memory, tier_type="kvorum")
    primary = tiering.CPUPrimaryTierOffloadingManager(SLOTS, region)
    manager = tiering.TieringOffloadingManager(primary, [tier])
    return manager, VllmPrimaryTier(manager, SLOTS, PAGE_TOKENS), tier, ReqContext


def fake_manager():
    manager = FakeManager(SLOTS)
    return manager, manager.primary, manager, FakeContext


def run_steps(create, seed):
    """Run random steps of two requests on more rows than fit, and return all that they show."""
    draw, log, copies = random.Random(seed), [], []
    manager, primary, tier, context_of = create()
    keys = [primary.key(bytes([row]), row % 2) for row in range(2 * SLOTS)]
    scheduler = tier.scheduler = ScriptedScheduler(log, keys)
    contexts = [context_of("a"), context_of("b")]
    for context in contexts:
        manager.on_new_request(context)
    for _ in range(30):
        context = draw.choice(contexts)
        log.append([manager.lookup(key, context).name for key in draw.sample(keys, 2)])
        manager.on_schedule_end(ScheduleEndContext((), ()))
        result = manager.prepare_store(draw.sample(keys, 3), context)
        log.append(result and [keys.index(key) for key in result.keys_to_store])
        if result and result.keys_to_store:
            copies.append((result.keys_to_store, context))
        if copies and draw.random() < 0.7:
            manager.complete_store(*copies.pop(0), success=draw.random() < 0.8)
        while scheduler.running and draw.random() < 0.8:
            job = scheduler.running.pop(0)
            scheduler.results.append(JobEnd(job.job_id, draw.random() < 0.7, job.keys[1:] or None))
        log.append([(primary.group_of(key), primary.has(key, "a")) for key in keys])
        log.append((primary.available(), manager.has_pending_work()))
    for context in contexts:
        manager.on_request_finished(context)
    log.append("reset")
    manager.reset_cache()
    return [*log, primary.available()]


def test_the_host_cache_and_its_jobs():
    assert not missing_members(FakeHostCache(1), PrimaryTier)
    for seed in range(20):
        assert run_steps(fake_manager, seed) == run_steps(real_manager, seed), f"seed {seed}"


def test_the_rows_that_the_scheduler_is_to_load_and_save(cluster, tmp_path, monkeypatch):
    """Steps and turns end inside packs, and then three prompts share a prefix."""
    conversation, jobs = tokens(700, "turns"), []
    prompts = [conversation[:length] for length in (330, 512, 512, 700)]
    prompts += [tokens(300, "system") + tokens(200, at) for at in range(3)]
    accept = TierScheduler._accept

    def record(scheduler, job):
        running = accept(scheduler, job)
        jobs.extend((job.is_promotion, *row) for row in running.rows)
        return running

    def observe(generate, reset):
        log = []
        for prompt in prompts:
            jobs.clear()
            log.append((generate(prompt), sorted(jobs)))
            reset()
        return log

    monkeypatch.setattr(TierScheduler, "_accept", record)
    for group in ("_TP", "_PP"):
        monkeypatch.setattr(parallel_state, group, engine_parts.process_group())
    # These would add rows for an audit to some prompts.
    monkeypatch.setattr("kvorum.client.engines.vllm.formats.row_audit._PROMPTS_PER_START", 1 << 40)
    model, endpoint = str(save_model(tmp_path)), cluster.endpoints[0]
    options = {"step_tokens": 200, "break_even": False}
    real = drive.SmallPageEngine(
        model, endpoint, ["full", "window"], weights_revision=secrets.token_hex(), **options
    )
    try:
        expected = observe(
            lambda prompt: real.collect([prompt])[0],
            lambda: real.scheduler.reset_prefix_cache(reset_connector=True),
        )
    finally:
        real.close()
    assert [cached for cached, _ in expected] == [0, 320, 496, 496, 0, 0, 256]
    with tier_engine.engines(endpoint, **options) as start:
        fake = start(host=None)
        assert observe(fake.generate, fake.reset_host_cache) == expected


def describe_events(events, fields):
    """Return the events with the fields that the fakes have, and hashes as their first position."""
    numbers, described = {None: None}, []
    for event in events:
        values = msgspec.structs.asdict(event)
        values = {name: values[name] for name in fields[type(event).__name__]}
        for page in values.get("block_hashes", ()):
            numbers.setdefault(page, len(numbers))
        if "block_hashes" in values:
            values["block_hashes"] = [numbers[page] for page in values["block_hashes"]]
        if "parent_block_hash" in values:
            values["parent_block_hash"] = numbers[values["parent_block_hash"]]
        described.append((type(event).__name__, values))
    return described


@pytest.mark.parametrize(("adapter", "salt"), [(None, None), ("a", "tenant")])
def test_the_events_of_a_block_pool(adapter, salt):
    prompt = tokens(4 * PAGE_TOKENS, "events")

    def cache(pool, request, pages):
        pool.cache_full_blocks(request, pages, 0, 1, PAGE_TOKENS, 1)
        pool.cache_full_blocks(request, pages, 1, 4, PAGE_TOKENS, 1)
        pool.emit_cached_block_events(request, 3, PAGE_TOKENS, 1)

    real = BlockPool(8, True, PAGE_TOKENS, enable_kv_cache_events=True)
    request = Request(
        "request",
        prompt,
        SamplingParams(),
        None,
        lora_request=adapter and LoRARequest(adapter, 1, "/a"),
        cache_salt=salt,
        block_hasher=kv_cache_utils.get_request_block_hasher(PAGE_TOKENS, sha256),
    )
    cache(real, request, pages := real.get_new_blocks(4))
    real.evict_blocks({pages[3].block_id})
    real.free_blocks(pages)
    assert real.reset_prefix_cache()

    fake = fake_events.FakeEventCache()
    request = FakeRequest(prompt, lora_request=adapter and lora(adapter), cache_salt=salt)
    cache(fake.block_pool, request, [])
    fake.block_pool.evict(request.block_hashes[3:], 1)
    assert fake.reset_prefix_cache()

    names = ("BlockStored", "BlockRemoved", "AllBlocksCleared")
    fields = {name: getattr(fake_events, name).__struct_fields__ for name in names}
    expected = describe_events(real.kv_event_queue, fields)
    assert describe_events(fake.block_pool.kv_event_queue, fields) == expected
    # The connector creates removals with positional arguments.
    assert fields["BlockRemoved"] == kv_events.BlockRemoved.__struct_fields__[:3]
    assert fake_events.MEDIUM_CPU == kv_events.MEDIUM_CPU
