"""One rank, which calls the real connector in the order of vLLM's model runner.

`release` runs this module on an earlier Kvorum, so it imports nothing that is newer.
"""

import threading
from unittest import mock

import torch
from vllm.distributed import kv_transfer, parallel_state
from vllm.v1.worker.utils import allocate_kv_cache

from kvorum.client.engines.shared.keyed import KeyedStore
from tests.engines.vllm import engine_parts
from tests.engines.vllm.parallel import processes
from tests.engines.vllm.parallel.marks import MarkingModel


class Worker:
    """Lives in its own process."""

    def __init__(self, deployment, rank, directory, host):
        processes.enter_host(directory, host)
        self._deployment = deployment
        self._rank = rank
        self._place = place = deployment.place(rank)
        parallel_state._PP = engine_parts.process_group(place.stage, deployment.pp)
        parallel_state._PCP = engine_parts.process_group(place.pcp, deployment.pcp)
        parallel_state._TP = engine_parts.process_group(place.tp, deployment.tp)
        parallel_state._DCP = engine_parts.process_group(place.dcp, deployment.dcp)

    def start(self, config, caches_by_rank):
        caches, layers = caches_by_rank[self._rank], self._deployment.layers(self._rank)
        config.parallel_config.rank = self._rank
        engine_parts.add_modules(config, layers)
        engine_parts.add_modules(
            config,
            [name for name, layer in layers.items() if layer.kind in ("heads", "latent")],
            kv_cache_dtype=self._deployment.cache_dtype,
            _k_scale=torch.ones(()),
            _v_scale=torch.ones(()),
        )
        kv_transfer.ensure_kv_transfer_initialized(config, caches)
        layout = config.cache_config.get_resolved_kv_cache_layout()
        kernel_tokens = [
            None if layers[group.layer_names[0]].kind == "state" else self._deployment.kernel_tokens
            for group in caches.kv_cache_groups
            if self._deployment.kernel_tokens
        ]
        tensors = allocate_kv_cache(caches, torch.device("cpu"), layout, kernel_tokens or None)
        self._connector = kv_transfer.get_kv_transfer_group()
        self._connector.register_kv_caches(tensors)
        self._model = MarkingModel(layers, self._place, config.parallel_config, caches, tensors)

    def get_model(self):
        return self._model

    def handshake(self):
        """Return the connector's metadata, with the key that vLLM's worker gives it."""
        shard = self._place.tp
        if self._deployment.dcp > 1:
            shard += self._place.pcp * self._deployment.tp
        return (self._place.stage, shard), self._connector.get_handshake_metadata()

    def execute(self, step, chunks, sampled):
        connector = self._connector
        connector.handle_preemptions(step.kv_connector_metadata)
        for source, target in step.kv_cache_block_copies or ():
            self._model.copy_page(source, target)
        connector.bind_connector_metadata(step.kv_connector_metadata)
        for chunk in chunks:
            self._model(chunk)
        connector.start_load_kv(None)
        # vLLM defers this call until the draft model has run, which only the last stage has.
        is_deferred = self._deployment.has_mtp and chunks
        if not is_deferred:
            connector.wait_for_save()
        output = engine_parts.step_output(connector, step.finished_req_ids, sampled)
        if is_deferred and parallel_state.get_pp_group().is_last_rank:
            connector.wait_for_save()
        connector.clear_connector_metadata()
        return output

    def take_wrong_layers(self):
        wrong, self._model.wrong_layers = self._model.wrong_layers, set()
        return sorted(wrong)

    def close(self):
        kv_transfer.ensure_kv_transfer_shutdown()

    # What the cases change.

    def erase(self, page_ids):
        self._model.erase(page_ids)

    def compute_as(self, rank):
        self._model.place = self._deployment.place(rank)

    def swap_blocks(self):
        self._model.swaps_blocks = True

    def change_kernel(self):
        self._model.kernel += 1

    def update_weights(self, rank):
        if rank == self._rank:
            self._model.weight.data.neg_()

    def fail_loads(self):
        read = "kvorum.client.lowlevel.in_place.InPlaceReads.read"
        mock.patch(read, engine_parts.fail_load).start()

    def fail_whole_rows(self):
        KeyedStore.get = engine_parts.fail_load

    def hold_last_group(self):
        """Until `release_last_group`, a load gets all pages but those of a window or state."""
        loader, self._is_held, self._gate = (
            self._connector._worker._loader,
            False,
            threading.Event(),
        )
        load_span = loader._load_span

        def hold(running, target, span):
            if target.blocks.segment is running.load.segments[-1]:
                self._is_held = True
                self._gate.wait()
            return load_span(running, target, span)

        loader._load_span = hold

    def holds_last_group(self):
        return self._is_held

    def release_last_group(self):
        self._gate.set()
