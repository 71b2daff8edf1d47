"""Queues of remote hits in both formats, compared with an engine that has no connector.

All prompts are on one host, and the engine runs on another, whose arena holds a third of them.
"""

import time
from typing import NamedTuple

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.engines.vllm.engine import plain_llm, sampling, start
from tests.engines.vllm.models import save_family, tokens
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

HIT = 640
STEPS_S_MAX = 120
BURST = [tokens(700, f"burst {at}") for at in range(40)]
BATCH = [tokens(700, f"batch {at}") for at in range(12)]
URGENT = tokens(1900, "urgent")
GROWING = [tokens(760, f"growing {at}") for at in range(4)]
ARGUMENTS = {"scheduling_policy": "priority", "max_num_seqs": 4, "asynchronous": True}


class Served(NamedTuple):
    """Each request's tokens and cached tokens by name, in the order of their first tokens."""

    token_ids: dict
    cached_tokens: dict
    preemptions: int


class Queue:
    def __init__(self, llm):
        self.engine = llm.llm_engine
        self.scheduler = self.engine.engine_core.engine_core.scheduler
        self._served = Served({}, {}, 0)
        self._requests = []

    def add(self, name, prompt, max_tokens=4, priority=5):
        request = {"prompt_token_ids": prompt}
        own_id = self.engine.add_request(name, request, sampling(max_tokens), priority=priority)
        self._requests.append(self.scheduler.requests[own_id])
        return own_id

    def step_until(self, condition):
        deadline_s = time.monotonic() + STEPS_S_MAX
        while not condition():
            assert time.monotonic() < deadline_s
            for output in self.engine.step():
                if token_ids := output.outputs[0].token_ids:
                    self._served.token_ids[output.request_id] = list(token_ids)
                    self._served.cached_tokens.setdefault(
                        output.request_id, output.num_cached_tokens
                    )

    def finish(self):
        self.step_until(lambda: not self.engine.has_unfinished_requests())
        self.step_until(lambda: not self.scheduler.has_requests())
        return self._served._replace(preemptions=sum(x.num_preemptions for x in self._requests))


def burst(llm):
    queue = Queue(llm)
    for at, prompt in enumerate(BURST):
        queue.add(f"burst-{at}", prompt)
    return queue.finish()


def urgent_after_a_batch(llm, wait_for_copy=lambda _: None):
    """The batch's copies fill the engine's share of the arena before the urgent request arrives."""
    queue = Queue(llm)
    for at in range(4):
        queue.add(f"busy-{at}", tokens(50, at), max_tokens=20 + 10 * at)
    queue.step_until(lambda: len(queue.scheduler.running) == 4)
    batch = [queue.add(f"batch-{at}", prompt, 20) for at, prompt in enumerate(BATCH)]
    wait_for_copy(batch[0])
    wait_for_copy(queue.add("urgent", URGENT, priority=0))
    return queue.finish()


def outgrowing_the_pages(llm):
    """Each request's answer needs a seventh page, and there is none."""
    queue = Queue(llm)
    pool, taken = queue.scheduler.kv_cache_manager.block_pool, []

    def take_free_pages_until_a_preemption():
        taken.extend(pool.get_new_blocks(pool.get_num_free_blocks()))  # a window frees some
        return any(request.num_preemptions for request in queue.scheduler.requests.values())

    for at, prompt in enumerate(GROWING):
        queue.add(f"growing-{at}", prompt, max_tokens=30 if at else 200, priority=at)
    queue.step_until(lambda: len(queue.scheduler.running) > 1)
    queue.step_until(take_free_pages_until_a_preemption)
    pool.free_blocks(taken)
    return queue.finish()


def small_second_host(name, command):
    return [*command, f"--memory={40 << 20}"] if name == "host-1" else command


@pytest.fixture(scope="module", params=["llama", "gemma3_text"], ids=["blocks", "rows"])
def model(request, tmp_path_factory):
    return save_family(tmp_path_factory.mktemp("model"), request.param, head_dim=128)


@pytest.fixture(scope="module")
def expected(model):
    with plain_llm(model, **ARGUMENTS) as llm:
        return {one: one(llm) for one in (burst, urgent_after_a_batch, outgrowing_the_pages)}


@pytest.fixture(scope="module")
def engine(model, expected):  # noqa: ARG001  # a process has one engine at a time
    settings = LocalSettings(zones=1, hosts=2, memory_bytes=512 << 20, wrap=small_second_host)
    options = {"break_even": False}
    with LocalCluster(settings) as cluster:
        with start(model, cluster, options | {"host": "host-0"}) as writer:
            for prompt in (*BURST, *BATCH, URGENT, *GROWING):
                writer.generate_all([prompt], max_tokens=1)
        with start(model, cluster, options | {"host": "host-1"}, **ARGUMENTS) as reader:
            yield reader


def test_an_urgent_request_overtakes_a_batch(engine, expected):
    def wait_for_copy(request_id):
        eventually(lambda: engine.scheduler.states[request_id].prefetch.has_ended)

    served, plain = urgent_after_a_batch(engine.llm, wait_for_copy), expected[urgent_after_a_batch]
    assert served.token_ids == plain.token_ids
    assert served.cached_tokens["urgent"] == 1792
    # vLLM admits others while a request loads, but only to the places that are free by then.
    assert list(served.token_ids).index("urgent") <= list(plain.token_ids).index("urgent") + 3


def test_a_burst_that_exceeds_the_arena_loses_no_hit(engine, expected):
    served = burst(engine.llm)
    assert served.token_ids == expected[burst].token_ids
    assert list(served.cached_tokens.values()) == [HIT] * len(BURST)


def test_preempted_requests_resume_with_the_same_tokens(engine, expected):
    served = outgrowing_the_pages(engine.llm)
    assert served.preemptions
    assert served.token_ids == expected[outgrowing_the_pages].token_ids
    assert min(served.cached_tokens.values()) >= HIT
    engine.settle()
