"""The fakes of the quick tests behave as vLLM and the connector's torch code do.

Each test runs one function on a fake and on its original, and compares what a connector can see.
"""

import pickle
import random
from types import SimpleNamespace

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.lora.request import LoRARequest

from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.engine.releases import skips_loads
from kvorum.client.engines.vllm.messages import handshake as messages
from kvorum.client.engines.vllm.messages.transfers import Results, Transfers
from kvorum.client.engines.vllm.provenance.origins import salt_hashes
from tests.engines.vllm.contract import Fakes, Originals
from tests.engines.vllm.models import save_model, tokens
from tests.integration.vllm import fakes
from tests.integration.vllm.fake_scheduler import StepOutput
from tests.integration.vllm.fakes import FULL, PAGE_TOKENS, STATE

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    return Originals(save_model(tmp_path_factory.mktemp("model")))


def test_vllms_request_has_every_member_of_the_protocol(originals):
    assert fakes.missing_members(originals.request("a", [1, 2, 3]), Request) == set()


def test_the_fake_config_and_adapter_have_only_vllms_fields(originals):
    def missing(fake, original, path):
        for name, value in vars(fake).items():
            if not hasattr(original, name):
                yield f"{path}.{name}"
            elif isinstance(value, SimpleNamespace):
                yield from missing(value, getattr(original, name), f"{path}.{name}")

    config = originals.config(has_adapters=True)
    assert not list(missing(fakes.fake_config(has_adapters=True), config, "config"))
    assert not list(missing(fakes.lora(), LoRARequest("a", 1, "/a"), "lora"))


def test_a_request_grows_and_is_hashed_alike(originals):
    def observe(parts):
        prompt = tokens(2 * PAGE_TOKENS + 14, 0)
        request, seen = parts.request("a", prompt), []
        for output in ([], [9], [9, 9]):
            request.append_output_token_ids(output)
            counts = request.num_tokens, request.num_prompt_tokens, request.num_output_tokens
            seen.append((counts, request.all_token_ids[40:], len(request.block_hashes)))
        others = [
            parts.request("b", prompt),
            parts.request("c", prompt[:PAGE_TOKENS] + tokens(PAGE_TOKENS, 1)),
            parts.request("d", [7, *prompt[1:]]),
            parts.request("e", prompt, cache_salt="salt"),
            rehashed := parts.request("f", prompt),
        ]
        salt_hashes(rehashed, "origin")
        seen += [[key in request.block_hashes for key in other.block_hashes] for other in others]
        names = Request.__annotations__.keys() - {"arrival_time", "status", "all_token_ids"}
        fields = {name: getattr(request, name) for name in names if "hash" not in name}
        # The connector reads nothing else of them.
        fields["sampling_params"] = getattr(request.sampling_params, "extra_args", None)
        return seen, fields, request.status.name, request.is_finished(), skips_loads(request)

    assert observe(Fakes()) == observe(originals)


@pytest.mark.parametrize("seed", range(5))
def test_random_operations_leave_the_same_pages(originals, seed):
    def observe(parts):
        cache, choose = (
            parts.scheduler(RecordingConnector(), 24, 64).kv_cache_manager,
            random.Random(seed),
        )
        pool, requests, held = cache.block_pool, [], []
        for number in range(200):
            action = choose.choice(["admit", "admit", "free", "hold", "release", "evict", "reset"])
            if action == "admit":
                prompt = tokens(choose.randrange(1, 100), choose.randrange(3))
                request = parts.request(str(number), prompt)
                new_pages = admit(cache, request, is_loaded=choose.random() < 0.3)
                yield new_pages and new_pages.get_block_ids()
                requests += [request] if new_pages else []
            elif action == "free" and requests:
                cache.free(requests.pop(choose.randrange(len(requests))))
            elif action == "hold" and requests:
                (table,) = cache.get_block_ids(choose.choice(requests).request_id)
                held.append([pool.blocks[page_id] for page_id in table])
                pool.touch(held[-1])
            elif action == "release" and held:
                pool.free_blocks(reversed(held.pop(0)))
            elif action == "evict":
                cache.evict_blocks({choose.randrange(1, 24)})
            elif action == "reset":
                yield cache.reset_prefix_cache()
            pages = [(page.ref_cnt, page.block_hash is None) for page in pool.blocks[1:]]
            yield action, pages, pool.get_num_free_blocks(), cache.usage

    assert list(observe(Fakes())) == list(observe(originals))


def admit(cache, request, *, is_loaded):
    hit, local, *_ = cache.get_computed_blocks(request)
    external = (request.num_tokens - 1 - local) * is_loaded
    return cache.allocate_slots(
        request,
        0 if external else request.num_tokens - local,
        num_new_computed_tokens=local,
        new_computed_blocks=hit,
        num_external_computed_tokens=external,
        delay_cache_blocks=bool(external),
    )


class RecordingConnector:
    """Records the scheduler's calls. `hits` has its next answers, by request id, and then 0."""

    def __init__(self, **hits):
        self.calls = []
        self.hits = hits
        self.has_pending_frees = False
        self.requests = {}

    def bind_kv_cache_manager(self, cache):
        self.cache = cache

    def on_new_request(self, request):
        self.requests[request.request_id] = request
        self._record("new", request)

    def get_num_new_matched_tokens(self, request, local_tokens):
        self._record("match", request, local_tokens)
        answers = self.hits.get(request.request_id)
        hit = answers.pop(0) if answers else 0
        return hit, bool(hit)

    def update_state_after_alloc(self, request, blocks, external_tokens):
        self._record("allocated", request, blocks.get_block_ids(), external_tokens)

    def build_connector_meta(self, step):
        self.calls.append(("step", step.total_num_scheduled_tokens))
        for request_id, count in step.num_scheduled_tokens.items():
            table = step.kv_connector_block_state.get_block_ids(request_id)
            self._record("scheduled", self.requests[request_id], count, table)

    def update_connector_output(self, _output):
        self.calls.append(("output", self.cache.block_pool.get_num_free_blocks()))

    def request_finished_all_groups(self, request, tables):
        self._record("finished", request, tables, request.get_finished_reason().name)
        return False, None

    def has_pending_block_frees(self):
        return self.has_pending_frees

    def has_pending_push_work(self):
        return False

    def _record(self, call, request, *arguments):
        progress = request.num_computed_tokens, request.num_tokens, request.num_preemptions
        self.calls.append((call, request.request_id, request.status.name, progress, *arguments))


class GroupsConnector(RecordingConnector):
    """Also records the offered states. Of a page it records only whether it is the null page."""

    def build_connector_meta(self, step):
        super().build_connector_meta(step)
        block_state = step.kv_connector_block_state
        for request_id, offers in block_state.boundary_state_offloads.items():
            tables = block_state.get_block_ids(request_id)
            for group, page, end in offers:
                self.calls.append(("offer", request_id, end, tables[group].index(page)))

    def update_connector_output(self, _output):
        pass

    def _record(self, call, request, *arguments):
        arguments = [
            ["".join("x" if page else "-" for page in table) for table in value]
            if isinstance(value, tuple)
            else value
            for value in arguments
        ]
        super()._record(call, request, request.shared_prefix_boundary, *arguments)


class Run:
    """A scheduler of `Fakes` or `Originals`, whose steps sample the token 9."""

    def __init__(self, parts, pages=64, step_tokens=256, cache_options=None, **hits):
        self.connector = (GroupsConnector if cache_options else RecordingConnector)(**hits)
        self._parts = parts
        self._scheduler = parts.scheduler(self.connector, pages, step_tokens, **cache_options or {})

    def add(self, name, prompt, max_tokens=1):
        self._scheduler.add_request(self._parts.request(name, prompt, max_tokens=max_tokens))

    def abort(self, name):
        self._scheduler.finish_requests(name, self._parts.status.FINISHED_ABORTED)

    def plan(self):
        step = self._scheduler.schedule()
        requests = [self.connector.requests[name] for name in step.num_scheduled_tokens]
        ended = [
            request for request in requests if request.num_computed_tokens == request.num_tokens
        ]
        return step, {request.request_id: [9] for request in ended}

    def end(self, step, sampled, loaded=(), failed_pages=(), failed=()):
        output = StepOutput(sampled, set(loaded), set(failed_pages), None, frozenset(failed))
        self._scheduler.update_from_output(step, self._parts.output(step, output))

    def steps(self, count, **results):
        for _ in range(count):
            self.end(*self.plan(), **results)


def chunks_and_local_hits(parts):
    run = Run(parts, step_tokens=50, b=[None, None])
    run.add("a", tokens(120, 0), max_tokens=3)
    run.add("b", tokens(120, 0)[:70] + tokens(30, 1))
    run.add("c", tokens(20, 2))
    run.steps(8)
    return run


def steps_in_flight(parts):
    run = Run(parts, step_tokens=50)
    run.add("a", tokens(120, 0))
    for planned in [run.plan() for _ in range(4)]:
        run.end(*planned)
    return run


def loads(parts):
    """`a` loads all of its hit, `b` a part, `c` nothing, and `d` is aborted meanwhile."""
    run = Run(parts, a=[64], b=[64], c=[64], d=[64])
    for name in "abcd":
        run.add(name, tokens(70, name))
    run.steps(2)
    run.abort("d")
    run.steps(1)
    (second,), (third,) = map(run.connector.cache.get_block_ids, "bc")
    run.steps(1, loaded="abcd", failed_pages=second[2:] + third)
    run.steps(2)
    return run


def preemption(parts):
    run = Run(parts, pages=1 + 6)
    for name in "ab":
        run.add(name, tokens(3 * PAGE_TOKENS - 1, name), max_tokens=5)
    run.connector.has_pending_frees = True
    run.steps(4)
    run.connector.has_pending_frees = False
    run.steps(9)
    assert run.connector.requests["b"].num_preemptions == 1
    return run


@pytest.mark.parametrize("scenario", [chunks_and_local_hits, steps_in_flight, loads, preemption])
def test_the_scheduler_calls_its_connector_alike(originals, scenario):
    fake, original = scenario(Fakes()).connector, scenario(originals).connector
    assert fake.calls == original.calls
    assert all(request.is_finished() for request in original.requests.values())


def branches(parts, cache_options):
    """`b` leaves the prompt of `a`, `c` leaves it at the same token, and `d` continues it."""
    run, prompt = Run(parts, 128, 50, cache_options), tokens(150, 0)
    for name, shared in (("a", 150), ("b", 100), ("c", 100), ("d", 150)):
        run.add(name, prompt[:shared] + tokens(0 if name == "a" else 30, name))
        run.steps(6)
    return run


def failed_load_of_rows(parts, cache_options):
    run = Run(parts, 128, 50, cache_options, a=[64], b=[64])
    for name in "ab":
        run.add(name, tokens(100, name))
    run.steps(1)
    run.steps(1, loaded="ab", failed="b")
    run.steps(6)
    return run


@pytest.mark.parametrize("scenario", [branches, failed_load_of_rows])
@pytest.mark.parametrize(
    ("kind", "retention_tokens"), [(32, 0), (32, 64), (32, None), (STATE, 0), (STATE, None)]
)
def test_windows_and_state_have_the_same_pages_and_steps(
    originals, scenario, kind, retention_tokens
):
    options = {"groups": (FULL, kind), "retention_tokens": retention_tokens}
    fake, original = (scenario(parts, options).connector for parts in (Fakes(), originals))
    assert fake.calls == original.calls
    assert all(request.is_finished() for request in original.requests.values())


def test_vllm_accepts_the_messages_of_a_connector(originals):
    originals.start_connector()
    page = messages.PageFormat("cpu", "LBNHC", [], [], 1, "host", prefix_caching=True)
    for message, kind in (
        (page, base.KVConnectorHandshakeMetadata),
        (Transfers(None, [], []), base.KVConnectorMetadata),
        (messages.Handshake({(0, 0): page}), base.KVConnectorWorkerMetadata),
        (Results(), base.KVConnectorWorkerMetadata),
    ):
        assert isinstance(pickle.loads(pickle.dumps(message)), kind)  # noqa: S301  # our own
        assert not [name for name in vars(kind) if name[0] != "_" and not hasattr(message, name)]
