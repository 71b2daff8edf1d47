"""An engine without vLLM, around the connector's real step calls, scheduler and workers.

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
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from kvorum.client import Fingerprint, KeyExtras
from kvorum.client.engines.shared.keyed import keyed_fingerprint
from kvorum.client.engines.shared.model_code import ModelCode
from kvorum.client.engines.vllm.engine.hooks import EngineObjects
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.events.host_pages import HostPages
from kvorum.client.engines.vllm.formats.blocks import BlockFormat
from kvorum.client.engines.vllm.formats.key_layout import RowLayout
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.rows import RowFormat
from kvorum.client.engines.vllm.formats.whole_rows import LayerCut
from kvorum.client.engines.vllm.messages.handshake import RowSession, Session, WholeRowPlace
from kvorum.client.engines.vllm.model.identity import block_tokens_of
from kvorum.client.engines.vllm.options import Options
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.provenance import adapter_files, step_hooks
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys
from kvorum.client.engines.vllm.provenance.weight_updates import Probes, WeightMonitor
from kvorum.client.engines.vllm.scheduler import PageSize, Scheduler
from kvorum.client.engines.vllm.step_calls import StepCalls
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.client.engines.vllm.worker.worker import Worker
from tests.integration.support.settling import eventually
from tests.integration.vllm import fake_events
from tests.integration.vllm.fake_scheduler import FakeScheduler, StepOutput
from tests.integration.vllm.fakes import (
    FULL,
    PAGE_TOKENS,
    STATE,
    FakeRequest,
    Status,
    fake_config,
    first_needed_token,
)
from tests.integration.vllm.numpy_kv import NumpyKv
from tests.unit.client.engines.shared.fake_model import ENGINE, make_model

LAYERS, ELEMENTS = 2, 8
PAGE_BYTES = LAYERS * PAGE_TOKENS * ELEMENTS * 4
BLOCK = block_tokens_of(PAGE_TOKENS, PAGE_BYTES)
"""The tokens of one of Kvorum's blocks."""
NAN_TOKEN = 1
"""Its own KV has a NaN. That of later tokens is finite, although it would be wrong."""
SAMPLED_TOKEN = 2
WINDOW_TOKENS = 128


def tokens(count, seed=0):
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


def rows_of(groups, ranks, replicas=1):
    """Return the layout of rows and the pages of one. A whole row has an area for each rank."""
    row_pages = BLOCK // PAGE_TOKENS if set(groups) == {FULL} else 1
    layout = RowLayout(
        {at: (row_pages * PAGE_TOKENS, kind != FULL, 0) for at, kind in enumerate(groups)},
        part_bytes=[ranks * row_pages * PAGE_BYTES],
        lookahead=0,
        windows={
            at: 1 if kind == STATE else -(-kind // PAGE_TOKENS)
            for at, kind in enumerate(groups)
            if kind != FULL
        },
        parts=dict.fromkeys(range(len(groups)), ranks // replicas),
    )
    return layout, row_pages


class Connector(StepCalls):
    """Adds to `StepCalls` what `KvorumConnector` has in modules that import vLLM."""

    def __init__(self, config):
        super().__init__()
        self._config = config
        self._options = Options.of(config)
        self._scheduler = None

    def _open_worker(self, session):
        raise NotImplementedError


class SchedulerConnector(Connector):
    """The connector in the scheduler's process."""

    def bind_kv_cache_manager(self, cache):
        probes = Probes(
            Rank.checksum_weights, Rank.held_adapters, Rank.model_sources, Rank.changed_code
        )
        self._engine = EngineObjects(cache)
        revision = self._options.weights_revision
        self._monitor = WeightMonitor(self._config, self._engine, revision, probes)

    def start(self, session, open_format):
        """Stand for the handshake, and return the scheduler side."""
        auditor = Auditor(self._options.audit, 16, is_enabled=True)
        provenance, cache = self._monitor.provenance, self._engine.cache
        keys = RequestKeys(self._config, trusts_media_ids=self._options.trusted_media_ids)
        idle, model = IdleWait(provenance.steps), self._options.weights_revision
        idle.watch_input(self._engine.core.input_queue)
        self._scheduler = Scheduler(
            self._options,
            session,
            EngineContext(keys, provenance, auditor, idle, lambda: False, model=model),
            open_format(self._options.open_client(session.fingerprint), auditor),
            pool=cache.block_pool,
            page_sizes=dict.fromkeys(range(len(cache.groups)), PageSize(PAGE_TOKENS, PAGE_BYTES)),
            workers=len(session.hosts),
        )
        self.bypass = self._scheduler.suspend
        self.use_weights = lambda weights: self._scheduler.resume(weights.variant)
        step_hooks.install(self._engine, self._monitor, self, [PAGE_TOKENS] * len(cache.groups))
        return self._scheduler


class Rank(Connector):
    """One of vLLM's workers, with its connector. Ranks with the same `part` have the same KV.

    Attributes:
        kv: the pages of all groups, which use the same tensors.
        non_finite_from: the first token from which it computes NaN.
    """

    def __init__(self, config, pages, groups, shard, part, host=None):
        super().__init__(config)
        if host:
            self._options = replace(self._options, host=host)
        self.non_finite_from = None
        self._groups = groups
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

    def hold_adapter(self, identity):
        self._adapters[1] = adapter_files.Adapter(identity), identity

    def expected_kv(self, request, end):
        """Return the KV of a request's first tokens in each group."""
        context = self.weights, self._part, request.cache_salt, self._adapter(request.lora_request)
        kv = model_kv(request.all_token_ids[:end], *context)
        if self.non_finite_from is not None:
            kv[-1, self.non_finite_from :, -1] = np.nan
        return [kv + at / 8 for at in range(len(self._groups))]

    def compute(self, request, tables, begin, end):
        """Write the KV of the tokens from `begin` to `end`, and check all earlier KV it needs."""
        array, all_kv = self.kv.array, self.expected_kv(request, end)
        indices, offsets = divmod(np.arange(end), PAGE_TOKENS)
        for kind, table, kv in zip(self._groups, tables, all_kv, strict=True):
            pages, earlier = np.array(table)[indices], slice(first_needed_token(kind, begin), begin)
            assert pages[earlier].all(), "a page is missing"
            if self.weights == self._options.weights_revision:
                found = array[:, pages[earlier], offsets[earlier]]
                assert np.array_equal(found, kv[:, earlier], equal_nan=True), f"wrong KV: {kind}"
            if kind == STATE:  # each step overwrites its whole page
                array[:, pages[-1]] = kv[:, -1:]
            else:
                array[:, pages[begin:], offsets[begin:]] = kv[:, begin:]

    def _adapter(self, lora):
        if lora is None:
            return None
        if lora.lora_int_id not in self._adapters:
            weights = Path(lora.lora_path, "adapter_model.safetensors").read_bytes()
            self._adapters[lora.lora_int_id] = adapter_files.identify(self._config, lora), weights
        return self._adapters[lora.lora_int_id][1]

    def _open_worker(self, session):
        formats = {layer.address: layer.numbers for layer in self.kv.layout.layers}
        (layout, row_pages), size = rows_of(self._groups, 1), PAGE_BYTES // LAYERS
        cuts = [
            LayerCut(at * row_pages * size, (row_pages, size), (size, 1)) for at in range(LAYERS)
        ]
        parts = {
            at: [Part(self.kv, rows * row_pages, formats, cuts)]
            for at, rows in layout.grid().pack_rows.items()
        }
        return Worker(self._options, parts, session, Position(0, self._shard), self._shard)


class Engine:
    """vLLM's engine core, with two steps in flight. `options` are the connector's.

    All ranks are in this process, where a call between two steps reaches only the last worker.

    Args:
        groups: the kinds of its KV cache groups, if it stores rows.
        rank_hosts: the host node of each rank, if they span hosts.
        has_events: whether `router` follows its `host_pages`.

    Attributes:
        side: the connector's `Scheduler`.
        starts: by request id, the token at which its computation started, after each preemption.
    """

    def __init__(
        self,
        writer,
        *,
        groups=None,
        ranks=1,
        replicas=1,
        rank_hosts=None,
        pages=256,
        step_tokens=2048,
        retention_tokens=0,
        has_events=False,
        **options,
    ):
        config, kinds = fake_config(has_adapters=True), groups or (FULL,)
        config.kv_transfer_config = SimpleNamespace(kv_connector_extra_config=options)
        self.ranks = [
            Rank(config, pages, kinds, shard, shard // replicas, host)
            for shard, host in enumerate(rank_hosts or [None] * ranks)
        ]
        self.model_executor = SimpleNamespace(
            collective_rpc=self.collective_rpc, add_lora=None, remove_lora=None
        )
        self.input_queue = queue.Queue()  # marks an engine with a process of its own
        connector = SchedulerConnector(config)
        self.scheduler = FakeScheduler(
            connector, pages, step_tokens, groups=kinds, retention_tokens=retention_tokens
        )
        session = session_of(options["weights_revision"], writer, len(self.ranks), replicas)
        open_format = functools.partial(BlockFormat, page_tokens=PAGE_TOKENS, page_bytes=PAGE_BYTES)
        if groups:
            session, open_format = _open_rows(session, groups, retention_tokens, rank_hosts)
        self.side = connector.start(session, open_format)
        self.starts = {}
        self._in_flight = deque()
        self._load_reports = Counter()
        self._failed_loads = set()
        self.host_pages = None
        if has_events:
            self.event_cache = fake_events.FakeEventCache(kinds)
            self.router = fake_events.FakeRouter(fake_events.MEDIUM_CPU)
            spans = self.side.finder.spans()
            self.host_pages = HostPages(
                self.side, self.event_cache, spans, PAGE_TOKENS, fake_events
            )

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

    def swap_adapter(self, identity):
        """Replace the weights of the adapter with the id 1."""
        for rank in self.ranks:
            rank.hold_adapter(identity)
        self.side.provenance.adapters.refresh()

    def stored(self, prompt, adapter=None):
        """Return what a lookup finds of a prompt."""
        return self.side.finder.find(prompt, KeyExtras(adapter=adapter))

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
        if self.host_pages:
            self.router.receive([*self.event_cache.take_events(), *self.host_pages.take_events()])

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
            tables = self.scheduler.kv_cache_manager.get_block_ids(request_id)
            batch.append((request, tables, end - count, end))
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
            self._failed_loads |= rank._failed_requests()
            if report := rank.build_connector_worker_meta():
                reports.append(_sent(report))
        loaded = {key for key, count in self._load_reports.items() if count == len(self.ranks)}
        for request_id in loaded:
            del self._load_reports[request_id]
        results = functools.reduce(lambda a, b: a.aggregate(b), reports) if reports else None
        failed, self._failed_loads = self._failed_loads & loaded, self._failed_loads - loaded
        return StepOutput(sampled, loaded, failed_pages, results, failed)


def _open_rows(session, groups, retention_tokens, rank_hosts):
    """Return a session for rows instead of blocks, and a function that opens their format."""
    ranks, replicas, indices = len(session.hosts), session.replicas, range(len(groups))
    layout, row_pages = rows_of(groups, ranks, replicas)
    model = RowModel(
        row_pages,
        block_bytes=layout.grid().pack_tokens // PAGE_TOKENS * PAGE_BYTES,
        state_groups={at for at in indices if groups[at] == STATE},
        audited_groups=set(indices),
        retention_tokens=retention_tokens,
        spans_hosts=bool(rank_hosts),
    )
    (row_bytes,) = layout.part_bytes
    rows = RowSession(
        {(0, shard): dict.fromkeys(indices, shard // replicas) for shard in range(ranks)},
        [WholeRowPlace(0, row_bytes, shard * row_pages * PAGE_BYTES) for shard in range(ranks)],
    )
    session = session._replace(
        fingerprint=keyed_fingerprint(session.fingerprint.weights_revision, f"{groups} {ranks}"),
        hosts={(0, at): host for at, host in enumerate(rank_hosts or ())} or session.hosts,
        rows=rows,
    )
    return session, functools.partial(RowFormat, layout=layout, model=model)


def _sent(message):
    """Return a message as another process receives it."""
    return pickle.loads(pickle.dumps(message))  # noqa: S301  # our own
