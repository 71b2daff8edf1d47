"""Configures vLLM's `OffloadingConnector`, with Kvorum as its secondary tier.

vLLM copies between the KV cache and a host cache in shared memory, and decides which rows each
request needs. The scheduler's process moves those rows to and from the cluster. If it cannot map
the rows of all ranks, the workers do that; see `shares`. `hooks` has the scheduler's decisions.

`base` has the calls at the start. For one request, vLLM then calls in this order:

1. `get_num_new_matched_tokens` in each step, and within it the tier's `lookup` for each row.
2. `build_connector_meta`, and within it the tier's `submit_load` for the rows that it found.
3. Step 1 again, until `get_finished_jobs` has reported those rows.
4. `update_state_after_alloc`. The workers copy the rows to its pages.
5. `build_connector_meta` for each step that computes it. The workers copy new pages to rows.
6. `update_connector_output`, and within it the tier's `submit_store` for those rows.
7. `request_finished`, and after its last copy the tier's `on_request_finished`.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import vllm.envs
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.distributed.parallel_state import get_pp_group
from vllm.utils.cpu_resource_utils import get_cgroup_memory_limit
from vllm.v1.outputs import KVConnectorOutput

from kvorum.client.engines.shared.callers import caller_with
from kvorum.client.engines.shared.keyed import KeyedStore
from kvorum.client.engines.shared.shared_files import SharedFiles
from kvorum.client.engines.vllm import identity, releases, routes
from kvorum.client.engines.vllm.base import RouteConnector
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.messages import Formats
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.tier import cpu, specs
from kvorum.client.engines.vllm.tier.audit import AuditedGroups, merge_spans
from kvorum.client.engines.vllm.tier.hooks import Hit, SchedulerHooks
from kvorum.client.engines.vllm.tier.host_cache import cache_bytes
from kvorum.client.engines.vllm.tier.messages import StepOrders, StepReport
from kvorum.client.engines.vllm.tier.mover import Assignment, Mover, Movers
from kvorum.client.engines.vllm.tier.rows import RowGroup, RowStore
from kvorum.client.engines.vllm.tier.scheduler import TierScheduler
from kvorum.client.engines.vllm.tier.secondary import KvorumTier, VllmPrimaryTier
from kvorum.client.engines.vllm.tier.shares import Share
from kvorum.client.engines.vllm.tier.worker_movers import ShareWorker, WorkerMovers
from kvorum.client.engines.vllm.tier.worker_pages import (
    CopyChecks,
    layers_in,
    row_spans,
    state_groups,
)
from kvorum.client.engines.vllm.weight_updates import WeightsId, intercept
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger("vllm.kvorum")


class TierConnector(RouteConnector[TierScheduler], OffloadingConnector):  # type: ignore[misc]  # vLLM is untyped here
    """The connector of the tier route."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        is_scheduler = role is KVConnectorRole.SCHEDULER
        if is_scheduler and releases.overlooks_state(vllm_config, kv_cache_config):
            raise InvalidArgumentError(
                "this vLLM cannot cache recurrent state if the first pipeline stage has none",
                field="pipeline_parallel_size",
                hint="use fewer stages, or vLLM 0.36",
            )
        self._options = routes.Options.of(vllm_config)
        self._share: Share | None = None
        self._share_worker: ShareWorker | None = None
        self._worker_movers: WorkerMovers | None = None
        if routes.divides_host_cache(vllm_config):
            if role is KVConnectorRole.WORKER:
                self._share = Share.of(vllm_config, kv_cache_config)
            else:
                executor = caller_with("model_executor").model_executor
                self._worker_movers = WorkerMovers(executor.collective_rpc)
        config = _offloading_config(
            vllm_config, kv_cache_config, self._options, self._share, self._worker_movers
        )
        name = f"vllm_offload_{config.kv_transfer_config.engine_id}.mmap"
        self._files = SharedFiles(Path(routes.SHARED_MEMORY, name))
        super().__init__(config, role, kv_cache_config)
        self._hooks: SchedulerHooks | None = None
        self._queued_copies: Any = None
        self._is_reset = False

    def shutdown(self) -> None:
        """Finish the saves and release the host cache."""
        if self._hooks and (copies := self._hooks.running_copies):
            _LOG.warning("Kvorum saves dropped at shutdown: copies=%d", copies)
        if self._share_worker:
            self._share_worker.close()
        self._files.path.touch()  # or vLLM logs an error when it removes the file
        super().shutdown()
        self._files.remove()
        self._files.close()

    # The scheduler's methods.

    def _open(self, formats: Formats, engine: EngineContext) -> tuple[TierScheduler, str]:
        # Every process has mapped the files. A killed engine would leave their memory allocated.
        self._files.remove()
        config, settings = self._vllm_config, self._process_settings(0)
        offloading = self.connector_scheduler
        (tier,) = offloading.manager.secondary_tiers
        rows = self._open_rows(formats, tier)
        spans = merge_spans(page.spans for page in formats.values())
        movers: Movers
        if self._worker_movers:
            self._worker_movers.connect(rows)
            movers, size = self._worker_movers, self._worker_movers.cache_bytes
        else:
            threads = settings.transfer_threads
            movers = Mover(rows, tier.memory(), Assignment(spans), threads, engine.idle.wake)
            size = tier.spec.config.extra_config["cpu_bytes_to_use"]
        primary = VllmPrimaryTier(
            offloading.manager, tier.spec.num_chunks, offloading.config.tokens_per_hash
        )
        states = spans.keys() & state_groups(config, self._kv_cache_config)
        audited = AuditedGroups(spans.keys() - states, states)
        scheduler = tier.scheduler = TierScheduler(
            settings, rows, engine, primary=primary, movers=movers, audited_groups=audited
        )
        self._hooks = SchedulerHooks(
            scheduler,
            offloading,
            primary,
            workers=config.parallel_config.world_size,
            chunked_groups=self._chunked_groups(),
        )
        hit_tokens = min(scheduler.capacity_tokens, config.model_config.max_model_len)
        if hit_tokens < rows.hit_end(config.model_config.max_model_len - 1):
            message = "Kvorum restores at most %d tokens of a prompt; raise cpu_bytes_to_use"
            _LOG.warning(message, hit_tokens)
        details = (
            f"route=tier block_tokens={rows.store.tokens_per_key} cpu_bytes_to_use={size} "
            f"longest_hit={hit_tokens} parts={len(rows.part_bytes)}"
        )
        return scheduler, details

    def _open_rows(self, formats: Formats, tier: Any) -> RowStore:
        """Connect to the namespace of this engine's rows."""
        config, layout, movers = self._vllm_config, tier.spec.config, self._worker_movers
        configs = self.connector_scheduler.config.kv_group_configs
        windows = {group.group_idx: group.sliding_window_size_in_chunks for group in configs}
        groups = {
            group.group_idx: RowGroup(
                group.tokens_per_chunk,
                is_sparse=group.sliding_window_size_in_chunks is not None,
                extra_rows=int(getattr(group, "is_eagle_group", False)),
            )
            for group in configs
        }
        part_bytes = movers.part_bytes if movers else [tier.block_size_bytes]
        described = [
            groups,
            [group.layer_names for group in layout.groups],
            sum(part_bytes),
            layout.canonical_layout,
            layout.replicated_layout,
        ]
        if movers and len(movers.shares) > 1:
            described += [movers.shares, part_bytes]
        fingerprint = identity.tier_fingerprint(
            config,
            formats,
            tuple(described),
            self._monitor.revision,
            is_portable=layout.canonical_layout,
            release=self._options.compatible_release,
        )
        row_tokens = max(group.tokens for group in groups.values())
        store = KeyedStore(self._process_settings(0), fingerprint, row_tokens)
        return RowStore(store, groups, part_bytes, releases.lookahead_tokens(config), windows)

    def _on_rehash(self, request: Request) -> None:
        releases.forget_row_keys(self.connector_scheduler, request)

    def _chunked_groups(self) -> set[int]:
        if self._vllm_config.cache_config.prefix_cache_retention_interval != 0:
            return set()
        groups = enumerate(releases.groups_of(self._vllm_config, self._kv_cache_config))
        return {at for at, group in groups if "ChunkedLocalAttention" in group.kinds}

    def after_step(self, *, follows_failure: bool) -> None:
        """Pass on the reports that have waited for this step."""
        if self._hooks:
            self._hooks.after_step(
                lambda: self.update_connector_output(KVConnectorOutput()),
                follows_failure=follows_failure,
            )

    def use_weights(self, weights: WeightsId) -> None:
        """Also empty the host cache, which a plain reset of the prefix cache keeps."""
        self.reset_cache()
        super().use_weights(weights)

    def reset_cache(self) -> bool:
        """Empty the host cache. vLLM allows that only once between two steps."""
        if not self._is_reset:
            self._is_reset = True
            if self._hooks:
                self._hooks.before_reset()
            super().reset_cache()
        return True

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> Hit:
        """Return the tokens to load from the host cache; None until they are there."""
        if self._hooks is None:
            return None, False
        return self._hooks.match(super().get_num_new_matched_tokens, request, num_computed_tokens)

    def update_state_after_alloc(
        self, request: Request, blocks: Any, num_external_tokens: int
    ) -> None:
        """Plan the copy into the allocated pages."""
        super().update_state_after_alloc(request, blocks, num_external_tokens)
        if self._scheduler:
            self._scheduler.allocated(request, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        """Return this step's copies."""
        plan = super().build_connector_meta
        copies = (
            self._hooks.plan_step(plan, scheduler_output) if self._hooks else plan(scheduler_output)
        )
        self._is_reset = False
        if self._worker_movers:
            return StepOrders(**vars(copies), orders=self._worker_movers.take_orders())
        return copies

    def update_connector_output(self, connector_output: Any) -> None:
        """Start the saves of the rows that have reached the host cache."""
        self._monitor.provenance.adapters.confirm()
        if self._hooks:
            report = connector_output.kv_connector_worker_meta or StepReport(None, [])
            if self._worker_movers:
                self._worker_movers.receive(report.results)
            copies = report.copies or OffloadingWorkerMetadata()
            copies = self._hooks.confirm(copies, report.non_finite)
            connector_output = replace(connector_output, kv_connector_worker_meta=copies)
        super().update_connector_output(connector_output)

    def request_finished(self, request: Request, block_ids: Any) -> Any:
        """See `request_finished_all_groups`."""
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Request, block_ids: Any) -> Any:
        """Record the request's metrics, and return Kvorum's part of its response."""
        report = self._scheduler.finished(request) if self._scheduler else None
        is_delayed, params = super().request_finished_all_groups(request, block_ids)
        return is_delayed, {**(params or {}), **(report or {})} or None

    def get_kv_connector_stats(self) -> None:
        """Discard vLLM's statistics: its API server decodes them only for its own connectors."""
        super().get_kv_connector_stats()

    # The workers' methods.

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        """Map the host cache."""
        spec, configs = self.connector_worker.spec, (self._vllm_config, self._kv_cache_config)
        spans = {}

        def get_worker(create: Callable[[Any], Any], caches: Any) -> Any:
            worker = create(caches)
            spans.update(row_spans(*configs, kv_caches, spec, caches))
            self._checks = CopyChecks(*configs, kv_caches, spec, caches)
            intercept(worker, "submit_store", self._checks.submit_store)
            return worker

        intercept(spec, "get_worker", get_worker)  # only this call shows how vLLM fills a row
        super().register_kv_caches(kv_caches)
        del spec.get_worker
        audited = layers_in(spans, spans.keys() - state_groups(*configs))
        self._describe(kv_caches, checked=self._checks.layers, audited=audited, spans=spans)
        if self._share:
            settings = self._worker_settings()
            self._share_worker = ShareWorker(
                self._share, spec, self._files, spans, settings, map_file=releases.map_host_cache
            )

    def bind_connector_metadata(self, connector_metadata: Any) -> None:
        """Start the moves of a step, which do not depend on its forward pass."""
        super().bind_connector_metadata(connector_metadata)
        if self._share_worker and isinstance(connector_metadata, StepOrders):
            self._share_worker.execute(connector_metadata.orders)

    def wait_for_save(self) -> None:
        """Queue this step's copies to the host cache, which vLLM starts in the next step."""
        copies = self._get_connector_metadata()
        if copies is self._queued_copies:
            return
        self._queued_copies = copies
        super().wait_for_save()
        if copies.store_jobs and not vllm.envs.VLLM_ENABLE_V1_MULTIPROCESSING:
            # An in-process engine takes no next step after a batch's last token.
            self.connector_worker.start_kv_transfers(replace(copies, load_jobs={}))
            self.connector_worker.worker.wait(set(copies.store_jobs))

    def get_finished(self, finished_req_ids: set[str]) -> Any:
        """Return the requests whose copies have ended."""
        if not get_pp_group().is_last_rank:
            self.wait_for_save()  # with speculation, vLLM may call it on the last stage only
        return super().get_finished(finished_req_ids)

    def build_connector_worker_meta(self) -> Any:
        """Report the copies and the moves that have ended."""
        if self._format is not None:
            return super().build_connector_worker_meta()
        copies = super().build_connector_worker_meta()
        results = self._share_worker.take_results() if self._share_worker else []
        non_finite = self._checks.take_failed(copies.completed_jobs if copies else ())
        return StepReport(copies, results, non_finite) if copies or results else None


def _offloading_config(
    vllm_config: Any,
    kv_cache_config: Any,
    options: routes.Options,
    share: Share | None = None,
    movers: WorkerMovers | None = None,
) -> Any:
    """Return a copy of the configuration, with the options of `OffloadingConnector`.

    If the host cache is divided, a worker passes its `share`, and the scheduler the `movers`.
    """
    groups = releases.groups_of(vllm_config, kv_cache_config)
    is_sparse = any(not group.kinds <= routes.FULL_KINDS for group in groups)
    extra: dict[str, Any] = {
        "spec_name": "TieringOffloadingSpec",
        "secondary_tiers": [{"type": KvorumTier.__name__, "module_path": KvorumTier.__module__}],
        # A longer row of a sparse group could include pages that vLLM has already freed.
        "blocks_per_chunk": 1
        if is_sparse
        else max(1, limits.BLOCK_TOKENS_DEFAULT // groups[0].page_tokens),
        # Generated tokens would lack the window or state that a hit needs.
        "offload_prompt_only": is_sparse,
        "canonical_layout": options.canonical_layout,
    }
    is_cpu = vllm_config.device_config.device_type == "cpu"
    if share or movers:
        name = (specs.CpuShareSpec if is_cpu else specs.ShareSpec).__name__
        extra |= {"spec_name": name, "spec_module_path": specs.__name__, specs.OPTION: share}
    elif is_cpu:
        extra |= {"spec_name": cpu.CpuTieringSpec.__name__, "spec_module_path": cpu.__name__}
    config = copy.copy(vllm_config)
    transfer = config.kv_transfer_config = copy.copy(vllm_config.kv_transfer_config)
    transfer.engine_id = f"{transfer.engine_id}_kvorum"  # it names the host cache's file
    transfer.kv_connector_extra_config = extra
    layout = build_offloading_config(config, kv_cache_config)
    if options.canonical_layout and not layout.parallel.is_parallelism_agnostic:
        raise InvalidArgumentError(
            "Kvorum cannot share this model's KV across tensor-parallel sizes",
            field="canonical_layout",
            limit="attention layers only, without pipeline parallelism",
        )
    if movers:
        extra["cpu_bytes_to_use"] = movers.slots * specs.PLACEHOLDER_ROW_BYTES
        return config
    if share:
        transfer.engine_id += f"_{share.first_rank}"
        extra["secondary_tiers"] = []  # with one, vLLM's workers refuse to span hosts
        layout = share.narrow(layout)
    extra["cpu_bytes_to_use"] = cache_bytes(
        vllm_config, kv_cache_config, layout, options.cpu_bytes_to_use, get_cgroup_memory_limit()
    )
    return config
