"""An engine without vLLM or a model around the tier route's real scheduler, hooks and movers.

A "computed" page has a stamp of its group, its prefix and its adapter's weights. Every page that a
request loads must have the right one.
"""

import contextlib
import functools
import hashlib
import pickle
import random
import secrets
from collections import Counter
from types import SimpleNamespace
from unittest import mock

from kvorum.client import Client, ClientSettings, KeyExtras
from kvorum.client.engines.shared.audit.kv_distance import Span
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.shared.keyed import KeyedStore, keyed_fingerprint
from kvorum.client.engines.shared.shared_files import SharedFiles
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.events.host_pages import HostPages
from kvorum.client.engines.vllm.formats.choice import Options
from kvorum.client.engines.vllm.formats.row_audit import AuditedGroups
from kvorum.client.engines.vllm.formats.row_store import RowGroup, RowStore
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.provenance.adapter_files import Adapter
from kvorum.client.engines.vllm.provenance.adapters import AdapterMonitor
from kvorum.client.engines.vllm.provenance.foreign_pages import ForeignPages
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.provenance.transfer_params import params_for_offload
from kvorum.client.engines.vllm.tier.hooks import SchedulerHooks
from kvorum.client.engines.vllm.tier.mover import Assignment, Mover
from kvorum.client.engines.vllm.tier.scheduler import TierScheduler
from kvorum.client.engines.vllm.tier.shares import Share
from kvorum.client.engines.vllm.tier.worker_movers import ShareWorker, WorkerMovers
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from tests.integration.support.prompts import Prompt
from tests.integration.support.prompts import store as store_prompt
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS
from tests.integration.vllm import fake_events
from tests.integration.vllm.fake_offloading import FakeOffloading, FakeReport
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, FakeStep, Status, fake_config

FULL = 0
WINDOW = 1
WINDOW_ROWS = 8
PART_BYTES = 512
"""Of one worker's page."""

_NAN_PAGE = b"\xff" * PART_BYTES
_UNWRITTEN_PAGE = bytes(PART_BYTES)
_FINITE = bytes(byte & 0xBF for byte in range(256))
_TIME_LIMITS = (
    "shared.audit.link._FIRST_LEDGER_WAIT_S",
    "vllm.tier.scheduler._LONGER_HIT_WAIT_S",
)
"""A busy machine could exceed these too, like those of `long_time_limits`."""


def tokens(count, seed=0):
    return random.Random(seed).choices(range(100, 50_000), k=count)


class FakeWorker:
    """One rank, with its own file of the host cache. As in vLLM, a store starts a step later."""

    def __init__(self, rank, slots):
        self.rank = rank
        self.memory = bytearray(slots * PART_BYTES)
        self.pages = {}
        """By request id, group and number."""
        self._stores = {}

    def copy(self, copies):
        """Return the ids of the copies that have ended, and of those with non-finite KV."""
        ended, non_finite = [*self._stores, *copies.load_jobs], set()
        for copy_id, pages in self._stores.items():
            for slot, page in pages.items():
                self.memory[slot * PART_BYTES : (slot + 1) * PART_BYTES] = page
                if page == _NAN_PAGE:
                    non_finite.add(copy_id)
        for copy in copies.load_jobs.values():
            for row, slot in copy.slots.items():
                page = self.memory[slot * PART_BYTES : (slot + 1) * PART_BYTES]
                self.pages[copy.req_id, *row] = bytes(page)
        return ended, non_finite

    def queue_stores(self, copies):
        self._stores = {
            copy_id: {
                slot: self.pages.get((copy.req_id, *row), _UNWRITTEN_PAGE)
                for row, slot in copy.slots.items()
            }
            for copy_id, copy in copies.store_jobs.items()
        }


class TierEngine:
    """Runs requests as vLLM does without prefix caching, with the connector's `options`.

    Args:
        model: engines with the same one share a namespace.
        windows: for each group, its window in rows or None.
        shares: a directory, for two workers that move their own parts of each row.

    Attributes:
        weights: those of the model, which only the stamps depend on.
        adapter: the identity of the adapter that the workers hold under the id 1.
        non_finite_from: the first token from which the last worker computes NaN.
        cached: by request id, the tokens that it has last loaded.
    """

    def __init__(
        self,
        endpoints,
        model,
        host="host-0",
        *,
        windows=(None, WINDOW_ROWS),
        slots=256,
        step_tokens=2048,
        shares=None,
        has_events=False,
        **options,
    ):
        self.step_tokens = step_tokens
        self.weights = "right"
        self.adapter = "first"
        self.non_finite_from = None
        self.cached = {}
        self.requests = []
        self._finished = []
        self._groups = range(len(windows))
        self._closing = contextlib.ExitStack()
        self.workers = [FakeWorker(rank, slots) for rank in range(2 if shares else 1)]
        self.offloading = FakeOffloading(windows, slots, len(self.workers))
        self.host_cache = self.offloading.manager.primary

        config, settings = _configured({"endpoints": endpoints, "host": host, **options})
        store = KeyedStore(settings, keyed_fingerprint(model, "vllm rows"), PAGE_TOKENS)
        groups = {at: RowGroup(PAGE_TOKENS, bool(rows), 0) for at, rows in enumerate(windows)}
        part_bytes = [PART_BYTES] * len(self.workers)
        self.rows = RowStore(store, groups, part_bytes, 0, dict(enumerate(windows)))
        spans = {at: [Span(f"layer {at}", 0, PART_BYTES, FORMATS["float16"])] for at in groups}
        adapters = AdapterMonitor(config, lambda **_: [{1: Adapter(self.adapter)}])
        forget_row_keys = functools.partial(releases.forget_row_keys, self.offloading)
        self.provenance = Provenance(adapters, ForeignPages(None), forget_row_keys)
        idle, auditor = (
            IdleWait(self.provenance.steps),
            Auditor(AuditMode.STOP, 16, is_enabled=True),
        )
        self.share_workers = []
        if shares:
            for worker in self.workers:
                self.share_workers.append(self._share_worker(worker, shares, spans, settings))
            self.movers = WorkerMovers(self._call_workers)
            self.movers.connect(self.rows)
        else:
            memory, threads = memoryview(self.workers[0].memory), settings.transfer_threads
            self.movers = Mover(self.rows, memory, Assignment(spans), threads, idle.wake)

        keys = RequestKeys(config, trusts_media_ids=settings.trusted_media_ids)
        self.scheduler = self.offloading.manager.scheduler = TierScheduler(
            settings,
            self.rows,
            EngineContext(keys, self.provenance, auditor, idle, lambda: False, model=model),
            primary=self.host_cache,
            movers=self.movers,
            audited_groups=AuditedGroups(set(spans)),
        )
        # Stamps take no time to compute.
        self.scheduler.load_policy.break_even.is_slower = lambda *_: False
        self._closing.callback(self.scheduler.close)
        self.hooks = SchedulerHooks(
            self.scheduler, self.offloading, self.host_cache, workers=len(self.workers)
        )
        self.host_pages = None
        if has_events:
            self.cache = fake_events.FakeEventCache(windows)
            self.router = fake_events.FakeRouter(fake_events.MEDIUM_CPU)
            self.host_pages = HostPages(
                self.scheduler, self.cache, self.scheduler.finder.spans(), PAGE_TOKENS, fake_events
            )

    def close(self):
        self._closing.close()

    def submit(self, prompt, **fields):
        request = FakeRequest(prompt, **fields)
        self.requests.append(request)
        with params_for_offload(request):
            self.offloading.on_new_request(request)
        self.scheduler.arrived(request)
        return request

    def generate(self, prompt, **fields):
        """Run a request and its saves, and return its cached tokens."""
        request = self.submit(prompt, **fields)
        self.settle()
        return self.cached[request.request_id]

    def step_until(self, condition):
        def has_happened():
            self.step()
            return condition()

        eventually(has_happened, f"{condition} after a step")

    def settle(self):
        """Take steps until nothing runs. No row of the host cache may then be in use."""
        is_busy = self.offloading.has_pending_push_work
        self.step_until(lambda: not (self.requests or self._finished or is_busy()))
        assert self.host_cache.available() == self.host_cache.slots

    def finish_transfers(self):
        """Take steps that compute nothing, until all copies, loads and saves have ended."""
        with mock.patch.object(self, "step_tokens", 0):
            self.step_until(lambda: not self.offloading.has_pending_push_work())

    def preempt(self, request):
        request.status = Status.PREEMPTED
        request.num_computed_tokens = 0
        request.num_preemptions += 1

    def finish(self, request, status=Status.FINISHED_ABORTED):
        request.status = status
        self.requests.remove(request)
        self._finished.append(request.request_id)
        request.response = self.scheduler.finished(request)

    def reset_host_cache(self):
        self.hooks.before_reset()
        self.offloading.reset_cache()

    def swap_adapter(self, identity):
        self.adapter = identity
        self.provenance.adapters.refresh()

    def stored(self, prompt, adapter=None):
        """Return the `StoredRows` that the cluster has of a prompt."""
        return self.rows.find(prompt, KeyExtras(adapter=adapter))

    def step(self, *, fails=False):
        """Plan and run a step. One that fails writes no page, and has no output."""
        self.provenance.adapters.confirm()
        self.scheduler.before_step(lambda _: False)
        scheduled = self._schedule()
        step = FakeStep({request.request_id: count for request, count in scheduled.items()})
        step.finished_req_ids, self._finished = self._finished, []
        copies = self.hooks.plan_step(self.offloading.build_connector_meta, step)
        if self.share_workers:
            orders = self.movers.take_orders()
            for worker in self.share_workers:
                worker.execute(_sent(orders))
        completed, non_finite = Counter(), set()
        for worker in self.workers:
            ended, refused = worker.copy(copies)
            completed.update(ended)
            non_finite |= refused
            for request, count in {} if fails else scheduled.items():
                self._compute(worker, request, count)
            worker.queue_stores(copies)
        for request, count in scheduled.items():
            request.num_computed_tokens += count
        if not fails:
            self._update(step, FakeReport(completed), non_finite)

    def _schedule(self):
        scheduled, budget = {}, self.step_tokens
        for request in self.requests:
            if budget and (request.status is Status.RUNNING or self._admit(request)):
                scheduled[request] = min(budget, request.num_tokens - request.num_computed_tokens)
                budget -= scheduled[request]
        return {request: count for request, count in scheduled.items() if count}

    def _admit(self, request):
        """Return whether a waiting request runs. A copy to its pages takes one step."""
        hit = 0
        if request.status is not Status.WAITING_FOR_REMOTE_KVS:
            hit, _ = self.hooks.match(self.offloading.get_num_new_matched_tokens, request, 0)
            if hit is None:
                return False
            request.num_computed_tokens = self.cached[request.request_id] = hit
        self.offloading.update_state_after_alloc(request, hit)
        self.scheduler.allocated(request, hit)
        request.status = Status.WAITING_FOR_REMOTE_KVS if hit else Status.RUNNING
        return not hit

    def _compute(self, worker, request, count):
        start, name = request.num_computed_tokens, request.request_id
        if start == self.cached[name]:
            for row in self.offloading.rows_of_hit(start):
                expected = self._stamp(worker, request, *row, "right")
                assert worker.pages[name, *row] == expected, f"wrong KV in row {row}"
        for number in range(start // PAGE_TOKENS, (start + count) // PAGE_TOKENS):
            for group in self._groups:
                page = self._stamp(worker, request, group, number, self.weights)
                if worker is self.workers[-1] and self._is_non_finite(number):
                    page = _NAN_PAGE
                worker.pages[name, group, number] = page

    def _is_non_finite(self, number):
        return self.non_finite_from is not None and number >= self.non_finite_from // PAGE_TOKENS

    def _stamp(self, worker, request, group, number, weights):
        prefix = hash(tuple(request.all_token_ids[: (number + 1) * PAGE_TOKENS]))
        inputs = worker.rank, group, prefix, weights, request.lora_request and self.adapter
        return hashlib.shake_128(repr(inputs).encode()).digest(PART_BYTES).translate(_FINITE)

    def _update(self, step, report, non_finite):
        def receive(report, non_finite=()):
            self.offloading.update_connector_output(self.hooks.confirm(report, non_finite))

        follows_failure = self.provenance.accept_step(step)
        self.hooks.after_step(lambda: receive(FakeReport()), follows_failure=follows_failure)
        for request in list(self.requests):
            is_scheduled = request.request_id in step.num_scheduled_tokens
            if is_scheduled and request.num_computed_tokens == request.num_tokens:
                request.append_output_token_ids([9])
                if request.num_output_tokens == request.max_tokens:
                    self.finish(request, Status.FINISHED_LENGTH_CAPPED)
        for worker in self.share_workers:
            self.movers.receive(_sent(worker.take_results()))
        receive(report, non_finite)
        if self.host_pages:
            self.router.receive([*self.cache.take_events(), *self.host_pages.take_events()])

    def _share_worker(self, worker, directory, spans, settings):
        files = SharedFiles(directory / f"share-{worker.rank}")
        self._closing.callback(files.close)
        files.path.touch()
        spec = SimpleNamespace(
            config=SimpleNamespace(parallel=SimpleNamespace(rank=0)),
            num_chunks=self.host_cache.slots,
            kv_bytes_per_chunk=PART_BYTES,
        )
        region = SimpleNamespace(
            create_kv_memoryview=lambda: memoryview(worker.memory), cleanup=lambda: None
        )
        share = Share(worker.rank, 1, worker.rank, is_replicated=False)
        share_worker = ShareWorker(share, spec, files, spans, settings, map_file=lambda _: region)
        self._closing.callback(share_worker.close)
        return share_worker

    def _call_workers(self, function, args):
        results = []
        for worker in self.share_workers:
            ShareWorker.current = worker  # as in its own process
            results.append(_sent(function(None, *_sent(args))))
        ShareWorker.current = None
        return results


@contextlib.contextmanager
def engines(endpoints, **defaults):
    """Yield a function that starts an engine. All of them serve one new model."""
    model, hosts = secrets.token_hex(8), set()
    with contextlib.ExitStack() as stack:
        for limit in _TIME_LIMITS:
            stack.enter_context(mock.patch(f"kvorum.client.engines.{limit}", 60.0))

        def start(host="host-0", **options):
            for earlier in hosts - {host}:
                _wait_until_published(endpoints, earlier, host)
            hosts.add(host)
            engine = TierEngine(endpoints, model, host, **defaults | options)
            return stack.enter_context(contextlib.closing(engine))

        yield start


def _configured(options):
    """Return vLLM's configuration, and the parsed options of the connector."""
    config = fake_config(has_adapters=True)
    config.kv_transfer_config = SimpleNamespace(kv_connector_extra_config=options)
    return config, Options.of(config)


def _wait_until_published(endpoints, writer_host, reader_host):
    """Wait until the reader can find the writer's blocks, which a host publishes in order."""
    marker = Prompt.draw(1, 0)
    options = {"namespace": secrets.token_hex(8), "fingerprint": TENSORS}
    with (
        Client(endpoints, settings=ClientSettings(host=writer_host), **options) as writer,
        Client(endpoints, settings=ClientSettings(host=reader_host), **options) as reader,
    ):
        store_prompt(writer, marker)
        eventually(lambda: reader.lookup(marker.tokens).tokens)


def _sent(message):
    """Return a message as another process receives it."""
    return pickle.loads(pickle.dumps(message))  # noqa: S301  # our own bytes
