"""Each kind of router's view converges to what the host has, in virtual time with a fake node."""

import random
from concurrent import futures
from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.events import host_index, host_pages
from kvorum.client.engines.vllm.planning.actions import Spans
from kvorum.client.engines.vllm.provenance.origins import Origins, salt_hashes
from kvorum.core.lookups.miss_reason import MissReason
from tests.integration.vllm import fake_events
from tests.integration.vllm.fake_events import MEDIUM_CPU, BlockStored, FakeDynamo, FakeRouter
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, lora

BLOCK = 4 * PAGE_TOKENS
PROMPT = list(range(5 * BLOCK))
ROUND_S = 15
SEEDS = range(4)


def routers():
    both = (False, True)
    by_tokens = [
        FakeRouter(MEDIUM_CPU, counts_references=counts, drops_subtrees=drops)
        for counts in both
        for drops in both
    ]
    return [*by_tokens, *(FakeDynamo(counts_references=counts) for counts in both)]


def keys_of(tokens, extras):
    """`extras` is the identity of the weights and the adapter. A key is its block's prefix."""
    return [(extras, *tokens[:end]) for end in range(BLOCK, len(tokens) + 1, BLOCK)]


class Host:
    """The planner, the node, the clock and the survey's thread of one `HostPages`."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.blocks = set()
        self.reported = set()
        self.answers = True
        self.weights = 0
        self.adapter = "first"
        self.routers = routers()
        self.meta = SimpleNamespace(home="host")
        operations = SimpleNamespace(meta=self.meta)
        self.client = SimpleNamespace(core=SimpleNamespace(operations=operations))
        self.provenance = SimpleNamespace(origins=Origins())
        self.lookups = SimpleNamespace(is_suspended=False)
        self.announcers = []
        self.cache = fake_events.FakeEventCache()
        monkeypatch.setattr(host_pages, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(host_pages, "ChainOps", lambda _: self)
        spans = Spans(0, BLOCK, keys_of)
        self.pages = host_pages.HostPages(self, self.cache, spans, PAGE_TOKENS, fake_events)
        self.pages._thread = self
        self.step()

    def saving_requests(self):
        return set()

    def host_tokens(self, state):
        return state.end_tokens

    def submit(self, function, *args):
        future = futures.Future()
        future.set_result(function(*args))
        return future

    def stat(self, keys):
        def reason(key):
            if not self.answers:
                return MissReason.TIMEOUT
            return None if key in self.blocks else MissReason.NEVER_STORED

        self.reported.update(key for key in keys if not reason(key))
        return [SimpleNamespace(index=at, reason=reason(key)) for at, key in enumerate(keys)]

    def keys(self, prompt, name=None):
        return keys_of(prompt, (self.weights, name and self.adapter))

    def serve(self, prompt, name=None, *, is_private=False):
        request = FakeRequest(prompt, lora_request=name and lora(name))
        origins, adapter = self.provenance.origins, self.adapter if name else ""
        origin = origins.get(request.lora_request, adapter)
        if is_private:
            origin = origins.private(adapter)
        salt_hashes(request, origin.salt)
        self.blocks.update(self.keys(prompt, name))
        lookup = SimpleNamespace(extras=(self.weights, name and self.adapter))
        fields = {"start_tokens": 0, "end_tokens": len(prompt), "is_disputed": False}
        self.pages.finished(
            SimpleNamespace(request=request, origin=origin, lookup=lookup, **fields)
        )

    def step(self, seconds=0.0, receives=lambda: True):
        self.now_s += seconds
        events = [*self.cache.take_events(), *self.pages.take_events()]
        for router in self.routers:
            if receives():
                router.receive(events)
        return events

    def settle(self, seconds=2):
        """Take enough steps for the checks and their events."""
        return [event for step in range(6) for event in self.step(seconds / 2 * (step % 3 == 0))]

    def credits(self, prompt, name=None):
        return {router.credit(prompt, name) for router in self.routers}


@pytest.fixture
def host(monkeypatch):
    host = Host(monkeypatch)
    host.serve(PROMPT)
    host.settle()
    assert host.credits(PROMPT) == {len(PROMPT)}
    return host


def test_a_hole_ends_the_credit_until_another_prompt_fills_it(host):
    host.blocks.remove(host.keys(PROMPT)[1])
    host.settle()
    assert host.credits(PROMPT) == {BLOCK}
    host.serve(PROMPT[: 2 * BLOCK])
    host.settle()
    assert host.credits(PROMPT) == {len(PROMPT)}


def test_a_later_origin_continues_the_pages_of_an_earlier_one(host):
    host.provenance.origins.invalidate_all()
    longer = PROMPT + PROMPT[:BLOCK]
    host.serve(longer)
    stores = [event for event in host.settle() if isinstance(event, BlockStored)]
    assert [event.token_ids for event in stores] == [PROMPT[:BLOCK]]
    on_gpu = FakeRequest(PROMPT[:BLOCK]).block_hashes
    assert host.credits(longer) == {host.routers[-1].credit(longer, after=on_gpu)} == {len(longer)}


@pytest.mark.parametrize("fault", ["no home", "empty node"])
def test_the_credit_returns_with_the_node(host, fault):
    blocks = host.blocks
    if fault == "no home":
        host.meta.home = None
    else:
        host.blocks = set()
    host.settle()
    assert host.credits(PROMPT) == {0}
    host.meta.home, host.blocks = "host", blocks
    host.settle()
    assert host.credits(PROMPT) == {len(PROMPT)}


def test_a_prompt_is_announced_when_a_stalled_node_answers_again(host):
    host.answers = False
    host.serve(other := PROMPT[::-1])
    host.settle()
    assert (host.credits(PROMPT), host.credits(other)) == ({len(PROMPT)}, {0})
    host.answers = True
    host.settle()
    assert host.credits(other) == {len(other)}


def test_only_the_announced_pages_are_repeated_for_good(host):
    host.blocks.remove(host.keys(PROMPT)[-1])
    for _ in range(host_index.REMOVAL_REPEATS + 1):
        host.settle(2 * ROUND_S)
    removal, store = host.step(ROUND_S) or host.step()
    assert removal.block_hashes == store.block_hashes
    assert store.token_ids == PROMPT[: 4 * BLOCK]


class Sequence:
    """Random requests and faults. Prompts branch from earlier ones, mostly within a block."""

    def __init__(self, host, seed):
        self.host = host
        self.draw = random.Random(seed)
        self.prompts = [([], None), ([], "a")]
        self.served = set()

    def request(self):
        draw, host = self.draw, self.host
        earlier, name = draw.choice(self.prompts)
        prompt = earlier[: draw.randint(len(earlier) // 2, len(earlier))]
        prompt += draw.choices(range(1_000), k=draw.randint(1, 3 * BLOCK))
        self.prompts.append((prompt, name))
        host.serve(prompt, name, is_private=draw.random() < 0.1)
        self.served.update(host.keys(prompt, name))

    def eviction(self):
        """Of a block with all that follow it, or of that block alone."""
        if keys := self.host.keys(*self.draw.choice(self.prompts)):
            first = self.draw.choice(keys)
            later = {key for key in self.host.blocks if key[: len(first)] == first}
            self.host.blocks -= later if self.draw.random() < 0.7 else {first}

    def store_by_neighbour(self):
        """An engine can follow only the blocks that it has once found on the node."""
        keys = self.host.keys(*self.draw.choice(self.prompts))
        self.host.blocks.update(self.host.reported.intersection(keys))

    def new_origin(self):
        self.host.provenance.origins.invalidate_all()

    def reset(self):
        self.host.cache.reset_prefix_cache()

    def outage(self):
        self.host.meta.home = self.draw.choice(["host", None])
        self.host.answers = self.draw.random() < 0.7
        self.host.lookups.is_suspended = self.draw.random() < 0.3

    def swap(self):
        self.host.adapter += "'"
        self.host.serve([1], "a")

    def new_weights(self):
        if self.draw.random() < 0.3:
            self.host.pages.withdraw()
            self.host.weights += 1

    def router_restart(self):
        self.draw.choice(self.host.routers).restart()

    def run(self, faults, loss):
        """Each router loses each batch with the probability `loss`."""
        actions = [self.request] * 8 + [self.eviction] * 3 + [self.store_by_neighbour]
        actions += [getattr(self, name) for name in faults]
        for _ in range(40):
            self.draw.choice(actions)()
            for _ in range(self.draw.randrange(3)):
                self.host.step(self.draw.random() * 2, lambda: self.draw.random() >= loss)
        self.host.meta.home, self.host.answers, self.host.lookups.is_suspended = "host", True, False

    def expected(self):
        """Return for each prompt its leading tokens that are in a block on a complete path."""
        pages = set()
        for prompt, name in self.prompts:
            for key in self.host.keys(prompt, name):
                if key not in self.host.blocks or key not in self.served:
                    break
                pages.update(key[: len(key) - cut] for cut in range(0, BLOCK, PAGE_TOKENS))
        expected = []
        for prompt, name in self.prompts:
            extras = self.host.weights, name and self.host.adapter
            ends = range(PAGE_TOKENS, len(prompt) + 1, PAGE_TOKENS)
            expected.append(
                max((end for end in ends if (extras, *prompt[:end]) in pages), default=0)
            )
        return expected

    def seen(self, router):
        return [router.credit(prompt, name) for prompt, name in self.prompts]


ENGINE_FAULTS = ("new_origin", "reset", "outage", "swap", "new_weights")
MIXES = {
    "evictions": ((), 0),
    "engine faults": (ENGINE_FAULTS, 0),
    "lost events": (("router_restart",), 0.3),
    "everything": ((*ENGINE_FAULTS, "router_restart"), 0.3),
}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("mix", MIXES)
def test_every_router_converges_to_what_the_host_has(monkeypatch, seed, mix):
    if seed % 2:  # changes and rounds then take several steps, and overlap
        monkeypatch.setattr(host_index, "STEP_TOKENS_MAX", 4 * BLOCK, raising=False)
    sequence = Sequence(host := Host(monkeypatch), seed)
    for _ in range(2):
        sequence.run(*MIXES[mix])
        converge(host, rounds=mix != "evictions" or seed % 2)
        expected = sequence.expected()
        for router in host.routers:
            assert sequence.seen(router) == expected


def converge(host, *, rounds):
    """Let the checks find all changes, and then let a whole round pass."""
    host.settle()
    for _ in range(2 if rounds else 0):
        host.now_s += ROUND_S
        while host.step(0.05) or host.step(0.05) or not is_settled(host):
            pass


def is_settled(host):
    return getattr(host.pages._index, "is_settled", True)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_full_index_leaves_no_page_at_a_router_that_the_host_lacks(monkeypatch, seed):
    monkeypatch.setattr(host_index, "_TOKENS_MAX", 12 * BLOCK)
    monkeypatch.setattr(host_index, "STEP_TOKENS_MAX", 2 * BLOCK)
    sequence = Sequence(host := Host(monkeypatch), seed)
    sequence.run(*MIXES["everything"])
    converge(host, rounds=True)
    assert len(host.pages._index) <= 12
    first, *others = map(sequence.seen, host.routers)
    assert all(seen == first for seen in others)
    assert all(seen <= held for seen, held in zip(first, sequence.expected(), strict=True))
    assert all(count <= 1 for router in host.routers for count in router.references.values())
