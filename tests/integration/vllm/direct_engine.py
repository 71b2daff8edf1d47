"""An engine without vLLM, around the direct route's real step calls, scheduler and workers.

Its model derives each token's KV from everything that real KV depends on. Every step checks that
its requests' earlier tokens have exactly that KV, so any wrong byte fails the test that caused it.
"""

import functools
import pickle
import queue
import random
import socket
import zlib
from collections import Counter, deque
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from kvorum.client import Fingerprint
from kvorum.client.engines.shared.model_code import ModelCode
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.formats import choice as routes
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.model.identity import block_tokens_of
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.provenance import adapter_files
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys
from kvorum.client.engines.vllm.provenance.weight_updates import Probes, WeightMonitor
from kvorum.client.engines.vllm.scheduler import Scheduler
from kvorum.client.engines.vllm.step_calls import StepCalls
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.worker.worker import Worker
from tests.integration.support.settling import eventually
from tests.integration.vllm.fake_scheduler import FakeScheduler, StepOutput
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, Status, fake_config
from tests.integration.vllm.numpy_kv import NumpyKv
from tests.unit.client.engines.shared.fake_model import ENGINE, make_model

LAYERS, ELEMENTS = 2, 8
PAGE_BYTES = LAYERS * PAGE_TOKENS * ELEMENTS * 4
BLOCK = block_tokens_of(PAGE_TOKENS, PAGE_BYTES)
"""The tokens of one of Kvorum's blocks."""
NAN_TOKEN = 1
"""Its own KV has a NaN. That of later tokens is finite, although it would be wrong."""
SAMPLED_TOKEN = 2


def tokens(count, seed):
    return random.Random(seed).choices(range(8, 50_000), k=count)


def model_kv(token_ids, *context):
    """Return [layer, token, element]. Each token's values depend on its prefix and `context`."""
    seed, stamps = zlib.crc32(repr(context).encode()), []
    for token in token_ids:
        seed = zlib.crc32(token.to_bytes(4), seed)
        stamps.append(seed)
    factors = np.arange(1, 2 * LAYERS * ELEMENTS, 2).reshape(LAYERS, 1, ELEMENTS)
    kv = (np.array(stamps, np.int64)[:, None] * factors % 65_521 - 32_760).astype(np.float32)
    kv[-1, np.equal(token_ids, NAN_TOKEN), -1] = np.nan
    return kv


def session_of(weights, writer, ranks=1, replicas=1):
    """Return the session of tensor-parallel ranks on one host, of which `replicas` are equal."""
    fingerprint = Fingerprint(
        model="fake",
        weights_revision=weights,
        tokenizer="none",
        adapter="none",
        kv_dtype="uint8",
        layout="opaque",
        layers=LAYERS,
        kv_heads=ranks // replicas,
        head_size=ELEMENTS,
        rope="none",
        tp_size=ranks // replicas,
        pp_size=1,
        cp_size=1,
        block_tokens=BLOCK,
        codec_class="lossless",
    )
    hosts = {(0, shard): socket.gethostname() for shard in range(ranks)}
    return Session(fingerprint, writer, replicas, hosts)


class Connector(StepCalls):
    """Adds to `StepCalls` what `KvorumConnector` has in modules that import vLLM."""

    def __init__(self, config):
        super().__init__()
        self._config = config
        self._options = routes.Options.of(config)
        self._scheduler = None

    def _open_worker(self, session):
        raise NotImplementedError


class SchedulerConnector(Connector):
    """The connector in the scheduler's process."""

    def bind_kv_cache_manager(self, cache):
        probes = Probes(
            Rank.checksum_weights, Rank.held_adapters, Rank.model_sources, Rank.changed_code
        )
        self._cache = cache
        revision = self._options.weights_revision
        self._monitor = WeightMonitor(self._config, cache, revision, probes, lambda _: None)

    def start(self, session, workers):
        """Stand for the handshake, and return the scheduler side."""
        auditor = Auditor(self._options.audit, 16, is_enabled=True)
        provenance = self._monitor.provenance
        keys = RequestKeys(self._config, trusts_media_ids=self._options.trusted_media_ids)
        idle, model = IdleWait(provenance.steps), self._options.weights_revision
        self._scheduler = Scheduler(
            self._options,
            session,
            EngineContext(keys, provenance, auditor, idle, lambda: False, model=model),
            pool=self._cache.block_pool,
            page_tokens=PAGE_TOKENS,
            page_bytes=PAGE_BYTES,
            workers=workers,
        )
        self.on_new_request = self._scheduler.arrived
        self.before_step = self._scheduler.before_step
        self.undo_loads = self._scheduler.undo_loads
        self.bypass = self._scheduler.suspend
        self.use_weights = lambda weights: self._scheduler.resume(weights.variant)
        self._monitor.start(self, [PAGE_TOKENS])
        self._scheduler.idle.watch_input(self._monitor.input_queue)
        return self._scheduler

    def update_connector_output(self, output):
        if output.kv_connector_worker_meta:
            self._scheduler.apply(output.kv_connector_worker_meta)


class Rank(Connector):
    """One of vLLM's workers, with its connector. Ranks with the same `part` have the same KV."""

    def __init__(self, config, pages, shard, part):
        super().__init__(config)
        self.kv = NumpyKv(np.zeros((LAYERS, pages, PAGE_TOKENS, ELEMENTS), np.float32))
        self.weights = self._options.weights_revision
        self.model = make_model()
        self._code = ModelCode(self.model, [ENGINE])
        self._shard = shard
        self._part = part
        self._adapters = {}
        """By id, the identity of each adapter that it has loaded, and its weights."""

    @property
    def worker(self):
        return self._worker

    def checksum_weights(self):
        return SimpleNamespace(value=self.weights, is_complete=True)

    def model_sources(self):
        return SimpleNamespace(code="", has_other_checkpoints=False)

    def changed_code(self):
        return self._code.change(self.model)

    def held_adapters(self, _may_be_written):
        return {lora_id: adapter for lora_id, (adapter, _) in self._adapters.items()}

    def bind_connector_metadata(self, transfers):
        self._get_connector_metadata = lambda: transfers
        self._start_transfers()

    def build_connector_worker_meta(self):
        return self._take_results()

    def compute(self, request, table, begin, end):
        """Write the KV of the tokens from `begin` to `end`, after checking all earlier KV."""
        context = self.weights, self._part, request.cache_salt, self._adapter(request.lora_request)
        kv = model_kv(request.all_token_ids[:end], *context)
        indices, offsets = divmod(np.arange(end), PAGE_TOKENS)
        pages = np.array(table)[indices]
        self.kv.array[:, pages[begin:], offsets[begin:]] = kv[:, begin:]
        if self.weights == self._options.weights_revision:
            np.testing.assert_array_equal(self.kv.array[:, pages, offsets], kv, "wrong KV")

    def _adapter(self, lora):
        if lora is None:
            return None
        if lora.lora_int_id not in self._adapters:
            weights = Path(lora.lora_path, "adapter_model.safetensors").read_bytes()
            self._adapters[lora.lora_int_id] = adapter_files.identify(self._config, lora), weights
        return self._adapters[lora.lora_int_id][1]

    def _open_worker(self, session):
        return Worker(
            self._options,
            self.kv,
            session,
            PAGE_TOKENS,
            Position(0, self._shard),
            formats={layer.address: layer.numbers for layer in self.kv.layout.layers},
        )


class Engine:
    """vLLM's engine core, with two steps in flight. `options` are the connector's.

    All ranks are in this process, where a call between two steps reaches only the last worker.

    Attributes:
        side: the connector's `Scheduler`.
        starts: by request id, the token at which its computation started, after each preemption.
    """

    def __init__(self, writer, *, ranks=1, replicas=1, pages=256, step_tokens=2048, **options):
        config = fake_config(has_adapters=True)
        config.kv_transfer_config = SimpleNamespace(kv_connector_extra_config=options)
        self.ranks = [Rank(config, pages, shard, shard // replicas) for shard in range(ranks)]
        self.model_executor = SimpleNamespace(
            collective_rpc=self.collective_rpc, add_lora=None, remove_lora=None
        )
        self.input_queue = queue.Queue()  # marks an engine with a process of its own
        self.scheduler = FakeScheduler(SchedulerConnector(config), pages, step_tokens)
        session = session_of(options["weights_revision"], writer, ranks, replicas)
        self.side = self.scheduler.connector.start(session, ranks)
        self.starts = {}
        self._in_flight = deque()
        self._load_reports = Counter()

    @property
    def used_pages(self):
        return sum(page.ref_cnt > 0 for page in self.scheduler.kv_cache_manager.block_pool.blocks)

    def collective_rpc(self, method, _timeout=None, args=(), _kwargs=None):
        return [method(rank, *_sent(args)) for rank in self.ranks]

    def add(self, prompt, **fields):
        request = FakeRequest(prompt, **fields)
        self.scheduler.add_request(request)
        return request

    def abort(self, request):
        self.scheduler.finish_requests(request.request_id, Status.FINISHED_ABORTED)

    def preempt(self, request):
        self.scheduler.running.remove(request)
        self.scheduler._preempt_request(request)

    def serve(self, prompt, **fields):
        """Run a request and its saves, and return the tokens that it did not compute."""
        request = self.add(prompt, **fields)
        self.settle()
        return self.starts[request.request_id][0]

    def settle(self):
        """Take steps until all requests and transfers have ended, and no page may be in use."""
        self.step_until(lambda: not self.scheduler.has_requests())
        assert not self.used_pages

    def step_until(self, condition):
        def is_reached():
            self.step()
            return condition()

        eventually(is_reached, "a state of the engine", poll_s=0.002)

    def step(self):
        """Run a step, and then process the output of the one before it."""
        step = self.scheduler.schedule()
        self._in_flight.append((step, self._execute(step)))
        if len(self._in_flight) > 1:
            self.scheduler.update_from_output(*self._in_flight.popleft())

    def fail_next_prefill(self):
        """Take steps until one has tokens. That one writes no KV and has no output."""

        def has_failed():
            step = self.scheduler.schedule()
            if step.total_num_scheduled_tokens:
                for rank in self.ranks:
                    rank.bind_connector_metadata(_sent(step.kv_connector_metadata))
                return True
            self._in_flight.append((step, self._execute(step)))
            return False

        eventually(has_failed, "a prefill", poll_s=0.002)
        while self._in_flight:
            self.scheduler.update_from_output(*self._in_flight.popleft())

    def close(self):
        for connector in (self.scheduler.connector, *self.ranks):
            connector.shutdown()

    def _execute(self, step):
        sampled, batch = {}, []
        for request_id, count in step.num_scheduled_tokens.items():
            request = self.scheduler.requests[request_id]
            end, starts = request.num_computed_tokens, self.starts.setdefault(request_id, [])
            if len(starts) <= request.num_preemptions:
                starts.append(end - count)
            (table,) = self.scheduler.kv_cache_manager.get_block_ids(request_id)
            batch.append((request, table, end - count, end))
            if end == request.num_tokens:
                sampled[request_id] = [SAMPLED_TOKEN]
        failed_pages, reports = set(), []
        for rank in self.ranks:
            rank.bind_connector_metadata(_sent(step.kv_connector_metadata))
            for item in batch:
                rank.compute(*item)
            rank.start_load_kv(None)
            self._load_reports.update(rank.get_finished(set())[1])
            failed_pages |= rank.get_block_ids_with_load_errors()
            if report := rank.build_connector_worker_meta():
                reports.append(_sent(report))
        loaded = {key for key, count in self._load_reports.items() if count == len(self.ranks)}
        for request_id in loaded:
            del self._load_reports[request_id]
        results = functools.reduce(lambda a, b: a.aggregate(b), reports) if reports else None
        return StepOutput(sampled, loaded, failed_pages, results)


def _sent(message):
    """Return a message as another process receives it."""
    return pickle.loads(pickle.dumps(message))  # noqa: S301  # our own
