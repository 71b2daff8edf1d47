"""The quick tests' fakes of KV events behave like vLLM's classes."""

import msgspec
import pytest
from vllm import SamplingParams
from vllm.distributed import kv_events
from vllm.lora.request import LoRARequest
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.request import Request

from tests.engines.vllm.models import tokens
from tests.integration.vllm import fake_events
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, lora

pytestmark = pytest.mark.smoke


@pytest.fixture(autouse=True)
def first_hash():
    if not hasattr(kv_cache_utils, "NONE_HASH"):
        kv_cache_utils.init_none_hash(sha256)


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
