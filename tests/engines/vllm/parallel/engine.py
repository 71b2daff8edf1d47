"""An engine core with vLLM's real scheduler, two steps in flight, and a process for each rank.

`release` runs this module on an earlier Kvorum, so it imports nothing that is newer.
"""

import collections
import functools
import itertools
import queue
import time
from concurrent import futures
from typing import NamedTuple
from unittest import mock

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from kvorum.client import KeyExtras
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.ops.calls import LookupCall
from kvorum.core.keys import KnownKeys
from tests.engines.vllm.parallel import processes
from tests.engines.vllm.parallel.marks import Chunk
from tests.engines.vllm.parallel.worker import Worker
from tests.integration.support.settling import eventually

_SAMPLED = 9
"""Every generated token, so every draft is accepted."""
_RUN_S_MAX = 90
_IDLE_S = 0.02


class Served(NamedTuple):
    """The cached tokens of each request at its last start, and by rank the layers with wrong KV."""

    cached: list[int]
    wrong: dict[int, list[str]]


class Executor:
    """The workers, which fill the hosts in the order of their ranks."""

    def __init__(self, deployment, directory, hosts):
        self.workers = []
        for rank in range(deployment.ranks):
            host = hosts[rank * len(hosts) // deployment.ranks]
            create = functools.partial(Worker, deployment, rank, directory, host)
            self.workers.append(processes.Forked(create))

    def collective_rpc(self, method, _timeout=None, args=(), _kwargs=None):
        for worker in self.workers:
            worker.send(method, *args)
        return [worker.receive() for worker in self.workers]


class Engine:
    """Lives in its own process on the first host."""

    input_queue = queue.Queue()  # by which the connector recognizes such an engine core

    def __init__(self, deployment, config, directory, hosts):
        processes.create_hosts(directory, hosts)
        self.model_executor = Executor(deployment, directory, hosts)
        processes.enter_host(directory, hosts[0])
        self._deployment = deployment
        self._config = config
        self._request_ids = map(str, itertools.count())
        self._in_flight = collections.deque()
        self._starts = {}
        """The cached tokens, by request and number of preemptions."""

    def start(self):
        """Start in the order of vLLM's engine core."""
        config, deployment = self._config, self._deployment
        caches, by_rank = deployment.plan_caches(config)
        self.on_all_ranks(Worker.start, config, by_rank)
        block, hashed = kv_cache_utils.resolve_kv_cache_block_sizes(caches, config)
        hashing = [hashed, sha256]
        if hasattr(config, "num_hash_lookahead_tokens"):
            hashing.append(config.num_hash_lookahead_tokens)
        self._hasher = kv_cache_utils.get_request_block_hasher(*hashing)
        self._scheduler = AsyncScheduler(
            config, caches, StructuredOutputManager(config), block, hash_block_size=hashed
        )
        connector = self._scheduler.connector
        self._aggregator = KVOutputAggregator.from_connector(connector, deployment.ranks)
        connector.set_xfer_handshake_metadata_pp_aware(dict(self.on_all_ranks(Worker.handshake)))
        self._side = connector._scheduler
        self._side.auditor.policy.admit = lambda *_, **__: False  # an audit shortens a hit

    def format(self):
        return "rows" if self._scheduler.connector._has_rows else "blocks"

    def namespace(self):
        return self._side.client.namespace

    def close(self):
        self.on_all_ranks(Worker.close)
        for worker in self.model_executor.workers:
            worker.kill()
        self._scheduler.shutdown()

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None):
        """A user's call, which the connector takes for a possible update of the weights."""
        return self.model_executor.collective_rpc(method, timeout, args, kwargs)

    def on_all_ranks(self, function, *arguments):
        return self.model_executor.collective_rpc(function, args=arguments)

    def on_rank(self, rank, function, *arguments):
        return self.model_executor.workers[rank].call(function, *arguments)

    def serve(self, *prompts):
        """Run requests that arrive together, and their saves."""
        return self._finish([self._add(prompt) for prompt in prompts])

    def serve_preempted(self, prompt, max_tokens):
        """After a request's first token, take all pages from it as others would, and erase them."""
        request = self._add(prompt, max_tokens)
        self._step_until(lambda: request.num_output_tokens)
        pool, taken = self._scheduler.kv_cache_manager.block_pool, []

        def has_taken_all():
            taken.extend(pool.get_new_blocks(pool.get_num_free_blocks()))
            return len(taken) == pool.num_gpu_blocks - 1  # without the null page

        # Its next lookup waits until then, and so follows the saves that hold its pages.
        connector = self._scheduler.connector
        with mock.patch.object(connector, "get_num_new_matched_tokens", return_value=(None, False)):
            self._step_until(has_taken_all)
        assert request.num_preemptions, "the request was not preempted"
        self.on_all_ranks(Worker.erase, [page.block_id for page in taken])
        pool.free_blocks(taken)
        return self._finish([request])

    def serve_around_reset(self, first, steps, second):
        """Reset the connector some steps into the first request, just as the second may load."""
        assert self._scheduler.reset_prefix_cache(reset_connector=True)
        requests = [self._add(first)]
        for _ in range(steps):
            self._step()
        requests.append(self._add(second))
        assert self._scheduler.reset_connector_cache()
        return self._finish(requests)

    def serve_during_load(self, first, siblings):
        """Add requests while the last rank has not loaded the first one's window or state.

        Return the cached tokens of those that have started by then, and the result of all.
        """
        last = self._deployment.ranks - 1
        self.serve([9, 9])  # the workers connect
        self.on_rank(last, Worker.hold_last_group)
        requests = [self._add(first)]
        self._step_until(lambda: self.on_rank(last, Worker.holds_last_group))
        requests += map(self._add, siblings)
        for _ in range(20):
            self._step()
        early = [self._starts.get((request.request_id, 0)) for request in requests]
        self.on_rank(last, Worker.release_last_group)
        return early, self._finish(requests)

    def pin(self, prompt, count):
        """Serve a request that pins its first tokens, and return the keys of their blocks."""
        served = self._finish([self._add(prompt, params={"pin_tokens": count})])
        keys = self._side.finder.block_keys().restored(prompt[:count], KeyExtras())
        eventually(lambda: self.are_pinned(keys), "the pin", deadline_s=_RUN_S_MAX)
        return served, keys

    def are_pinned(self, keys):
        return bool(keys) and all(block.pinned for block in ChainOps(self._side.client).stat(keys))

    def audit(self, prompt):
        """Serve a request with an audit, and return for each result whether the KV differed."""
        policy, results = self._side.auditor.policy, []
        policy.admit = lambda *_, **__: True
        policy.observe_result = lambda *, differs: results.append(differs)
        self.serve(prompt)
        return results

    def update_weights(self, rank):
        self.collective_rpc(Worker.update_weights, args=(rank,))
        assert self._scheduler.reset_prefix_cache()

    def holders(self, prompt):
        """Return the nodes of each block that a hit needs. The parts of a row are consecutive."""
        client, nodes = self._side.client, []
        for key in self._side.finder.block_keys().restored(prompt, KeyExtras()):
            keys = KnownKeys((key,), client.fingerprint.block_tokens)
            (block,) = client.run_lookup(LookupCall(keys, 1, 30.0, 0.0)).blocks
            nodes.append(list(block.nodes))
        return nodes

    def _add(self, prompt, max_tokens=3, params=None):
        extra = params and {"kv_transfer_params": {"kvorum": params}}
        sampling = SamplingParams(max_tokens=max_tokens, extra_args=extra)
        request = Request(
            next(self._request_ids), prompt, sampling, None, block_hasher=self._hasher
        )
        self._scheduler.add_request(request)
        # Its steps then do not depend on the duration of the lookup.
        futures.wait([state.pending for state in self._side.states.values() if state.pending])
        return request

    def _finish(self, requests):
        self._step_until(lambda: not (self._scheduler.has_requests() or self._in_flight))
        assert all(request.num_output_tokens == request.max_tokens for request in requests)
        wrong = enumerate(self.on_all_ranks(Worker.take_wrong_layers))
        return Served(
            [self._starts[request.request_id, request.num_preemptions] for request in requests],
            {rank: layers for rank, layers in wrong if layers},
        )

    def _step_until(self, condition):
        deadline_s = time.monotonic() + _RUN_S_MAX
        while not condition():
            assert time.monotonic() < deadline_s, "the engine hangs"
            self._step()

    def _step(self):
        if self._scheduler.has_requests():
            step = self._scheduler.schedule()
            self._in_flight.append((step, self._execute(step)))
            if len(self._in_flight) < 2:
                return
        if self._in_flight:
            self._scheduler.update_from_output(*self._in_flight.popleft())

    def _execute(self, step):
        chunks, sampled = [], {}
        for name, count in step.num_scheduled_tokens.items():
            request = self._scheduler.requests[name]
            prompt, end = request.prompt_token_ids, request.num_computed_tokens
            self._starts.setdefault((name, request.num_preemptions), end - count)
            tokens = prompt + [_SAMPLED] * (end + 1 - len(prompt))
            tables = self._scheduler.kv_cache_manager.get_block_ids(name)
            chunks.append(Chunk(tokens, end - count, end, tables, _checkpoints(step, name)))
            drafts = len(step.scheduled_spec_decode_tokens.get(name, ()))
            sampled[name] = [] if request.is_prefill_chunk else [_SAMPLED] * (1 + drafts)
        if not chunks:
            time.sleep(_IDLE_S)  # leaves the CPU to the transfers
        outputs = self.on_all_ranks(Worker.execute, step, chunks, sampled)
        return self._aggregator.aggregate(outputs, output_rank=len(outputs) - 1)


def _checkpoints(step, request_id):
    if not hasattr(step, "mamba_prefill_checkpoints"):
        return None
    by_group = step.mamba_prefill_checkpoints or {}
    return {group: by_request.get(request_id) for group, by_request in by_group.items()}
