"""A router credits vLLM's own cache only with the pages that a new request can hit."""

import pytest

from kvorum.client.engines.vllm.events.own_pages import OwnPages
from kvorum.client.engines.vllm.provenance.origins import Origins, salt_hashes
from tests.integration.vllm import fake_events
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, lora

PROMPT = list(range(4 * PAGE_TOKENS))


class Engine:
    def __init__(self):
        self.origins = Origins()
        self.cache = fake_events.FakeEventCache()
        self.router = fake_events.FakeRouter(fake_events.MEDIUM_GPU, counts_references=True)
        self._origin_of = {}
        OwnPages(self.cache, self._origin_of.get, self.origins.is_current, fake_events).start()

    def compute(self, origin):
        """Cache the prompt's pages, and return their hashes."""
        request = FakeRequest(PROMPT, lora_request=origin and origin.name and lora(origin.name))
        if origin:
            self._origin_of[request] = origin
            salt_hashes(request, origin.salt)
        self.cache.block_pool.cache_full_blocks(request, [], 0, 4, PAGE_TOKENS, 0)
        return request.block_hashes

    def credit(self, adapter=None):
        self.router.receive(self.cache.take_events())
        return self.router.credit(PROMPT, adapter)


@pytest.fixture
def engine():
    return Engine()


@pytest.mark.parametrize("has_origin", [True, False])
def test_stores_and_evictions_are_published(engine, has_origin):
    pages = engine.compute(engine.origins.get(None, "") if has_origin else None)
    assert engine.credit() == 64
    engine.cache.block_pool.evict(pages[2:])
    assert engine.credit() == 32


def test_the_pages_of_an_invalid_origin_are_removed_at_once(engine):
    engine.compute(engine.origins.get(None, ""))
    assert engine.credit() == 64
    engine.origins.invalidate_all()
    assert engine.credit() == 0


def test_the_eviction_of_a_swapped_adapter_costs_the_new_one_no_credit(engine):
    old_pages = engine.compute(engine.origins.get(lora("a"), "old"))
    assert engine.credit("a") == 64
    engine.compute(engine.origins.get(lora("a"), "new"))
    assert engine.credit("a") == 64
    engine.cache.block_pool.evict(old_pages)
    assert engine.credit("a") == 64


@pytest.mark.parametrize("is_private", [True, False])
def test_pages_that_no_request_can_hit_are_never_published(engine, is_private):
    pages = engine.compute(
        engine.origins.private("") if is_private else engine.origins.get(None, "")
    )
    if not is_private:
        engine.origins.invalidate_all()
    engine.cache.block_pool.evict(pages)
    assert engine.credit() == 0
    assert engine.router.events == []


def test_a_later_origin_is_published_with_vllms_hashes(engine):
    plain = engine.compute(engine.origins.get(None, ""))
    engine.origins.invalidate_all()
    salted = engine.compute(engine.origins.get(None, ""))
    assert not set(plain) & set(salted)
    assert engine.credit() == 64
    assert engine.router.events[-1].block_hashes == plain
    engine.cache.block_pool.evict([*plain, salted[3]])
    assert engine.credit() == 48


@pytest.mark.parametrize("is_evicted", [True, False])
def test_each_copy_of_a_page_is_removed(engine, is_evicted):
    engine.origins.get(None, "").is_valid = False
    copies = [engine.compute(engine.origins.get(None, "")) for _ in range(2)]
    assert engine.credit() == 64
    if is_evicted:
        engine.cache.block_pool.evict(copies[0] + copies[1])
    else:
        engine.origins.invalidate_all()
    assert engine.credit() == 0


def test_nothing_is_removed_again_after_a_reset(engine):
    engine.compute(engine.origins.get(None, ""))
    engine.cache.reset_prefix_cache()
    assert engine.credit() == 0
    engine.origins.invalidate_all()
    assert engine.cache.take_events() == []
