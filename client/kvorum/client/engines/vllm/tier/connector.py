"""Configures vLLM's `OffloadingConnector`, and adapts its tier interface to `TierScheduler`.

vLLM copies between the KV cache and a host cache in shared memory, and decides which rows each
request needs. The scheduler's process moves those rows to and from the cluster.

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
import functools
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import vllm.envs
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.logger import init_logger
from vllm.utils.cpu_resource_utils import get_cgroup_memory_limit
from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadPolicy,
    get_offload_group_idx,
)
from vllm.v1.kv_offload.tiering.base import SecondaryTierManager

from kvorum.client.engines.connector.keyed import KeyedStore
from kvorum.client.engines.connector.shared_files import SharedFiles
from kvorum.client.engines.vllm import identity, releases, routes
from kvorum.client.engines.vllm.base import RouteConnector
from kvorum.client.engines.vllm.messages import Formats
from kvorum.client.engines.vllm.planner import Checks
from kvorum.client.engines.vllm.tier import cpu
from kvorum.client.engines.vllm.tier.audit import TierAudit, row_spans
from kvorum.client.engines.vllm.tier.host_cache import HostCache, cache_bytes
from kvorum.client.engines.vllm.tier.host_keys import HostKeys
from kvorum.client.engines.vllm.tier.rows import RowGroup, RowStore
from kvorum.client.engines.vllm.tier.scheduler import TierScheduler
from kvorum.client.engines.vllm.weight_updates import WeightsId, intercept
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = init_logger("vllm.kvorum")


class KvorumTier(SecondaryTierManager):  # type: ignore[misc]  # vLLM is untyped here
    """The tier. vLLM creates it before the handshake, and starts no job until after it."""

    medium = Medium.STORAGE

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.locality = Locality.REMOTE
        self.spec = arguments["offloading_spec"]
        self.scheduler: TierScheduler | None = None

    def memory(self) -> memoryview:
        """Return the host cache as bytes."""
        view: memoryview = self._primary_kv_view.cast("B")
        return view

    def on_new_request(self, req_context: Any) -> Any:
        """Ask also for rows that the host cache already has, since the cluster may lack them."""
        return releases.tier_request_context(OffloadPolicy.REQUEST_LEVEL)

    def lookup(self, key: bytes, req_context: Any) -> Any:
        """Answer from the request's lookup; a miss if that has not ended."""
        is_hit = self.scheduler and self.scheduler.has(key, req_context)
        return LookupResult.HIT if is_hit else LookupResult.MISS

    def submit_load(self, job_metadata: Any) -> None:
        """Start a load."""
        if self.scheduler:
            self.scheduler.load(job_metadata)

    def submit_store(self, job_metadata: Any) -> None:
        """Start a save."""
        if self.scheduler:
            self.scheduler.save(job_metadata)

    def get_finished_jobs(self) -> Iterable[Any]:
        """Return the results of the jobs that have ended."""
        return list(self.scheduler.take_results()) if self.scheduler else ()

    def on_request_finished(self, req_context: Any) -> None:
        """Forget a request."""
        if self.scheduler:
            self.scheduler.forget(req_context.req_id)

    def drain_jobs(self) -> None:
        """Wait for all jobs."""
        if self.scheduler:
            self.scheduler.drain()

    def shutdown(self) -> None:
        """Finish the saves and close the client."""
        if self.scheduler:
            self.scheduler.close()


class TierConnector(RouteConnector[TierScheduler], OffloadingConnector):  # type: ignore[misc]  # vLLM is untyped here
    """The connector of the tier route."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        self._options = routes.Options.of(vllm_config)
        config = _offloading_config(vllm_config, kv_cache_config, self._options)
        name = f"vllm_offload_{config.kv_transfer_config.engine_id}.mmap"
        self._files = SharedFiles(Path(routes.SHARED_MEMORY, name))
        super().__init__(config, role, kv_cache_config)
        self._copying: set[int] = set()
        self._is_reset = False

    def shutdown(self) -> None:
        """Finish the saves and release the host cache."""
        if self._copying:
            _LOG.warning("Kvorum saves dropped at shutdown: copies=%d", len(self._copying))
        self._files.path.touch()  # or vLLM logs an error when it removes the file
        super().shutdown()
        self._files.remove()
        self._files.close()

    # The scheduler's methods.

    def _open(self, formats: Formats, checks: Checks) -> tuple[TierScheduler, str]:
        # Every process has mapped the files. A killed engine would leave their memory allocated.
        self._files.remove()
        (tier,) = self.connector_scheduler.manager.secondary_tiers
        config, settings, layout = self._vllm_config, self._process_settings(0), tier.spec.config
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
        layers = [group.layer_names for group in layout.groups]
        fingerprint = identity.tier_fingerprint(
            config,
            formats,
            (
                groups,
                layers,
                tier.block_size_bytes,
                layout.canonical_layout,
                layout.replicated_layout,
            ),
            self._monitor.revision,
            is_portable=layout.canonical_layout,
            release=self._options.compatible_release,
        )
        row_tokens = max(group.tokens for group in groups.values())
        store = KeyedStore(settings, fingerprint, row_tokens)
        lookahead = releases.lookahead_tokens(config)
        rows = RowStore(store, groups, tier.block_size_bytes, lookahead, windows)
        primary = self.connector_scheduler.manager.primary_tier
        available = functools.partial(releases.available_rows, primary)
        host = HostCache(tier.memory(), rows.row_bytes, available)
        offloading = self.connector_scheduler
        checks.provenance.on_rehash = functools.partial(releases.forget_row_keys, offloading)
        host_keys = HostKeys(primary, rows, offloading.config.tokens_per_hash)
        audit = TierAudit(checks.auditor, rows, host_keys, formats)
        scheduler = TierScheduler(settings, rows, checks, host, keys=host_keys, audit=audit)
        tier.scheduler = scheduler
        scheduler.has_partial_rows = offloading.config.supports_partial_tail
        self._select_copies(scheduler)
        hit_tokens = min(scheduler.capacity_tokens, config.model_config.max_model_len)
        if hit_tokens < rows.hit_end(config.model_config.max_model_len - 1):
            message = "Kvorum restores at most %d tokens of a prompt; raise cpu_bytes_to_use"
            _LOG.warning(message, hit_tokens)
        size = f"cpu_bytes_to_use={layout.extra_config['cpu_bytes_to_use']}"
        return scheduler, f"route=tier block_tokens={row_tokens} {size} longest_hit={hit_tokens}"

    def _select_copies(self, scheduler: TierScheduler) -> None:
        """Choose the rows that vLLM copies to the host cache.

        KV of unknown origin stays out, because later requests would use and save it.

        Chunked attention is copied only where a sliding window would be. All rows of a long prompt
        of Llama 4 are up to four times the bytes, and keep its last window out of a full cache.
        """
        groups = enumerate(releases.groups_of(self._kv_cache_config))
        chunked = {at for at, group in groups if "ChunkedLocalAttention" in group.kinds}
        if self._vllm_config.cache_config.prefix_cache_retention_interval != 0:
            chunked.clear()

        def prepare_store(
            prepare: Callable[..., Any], keys: Iterable[bytes], req_context: Any, **options: Any
        ) -> Any:
            if not scheduler.may_use_host_cache(req_context.req_id):
                return prepare([], req_context, **options)
            wanted = [
                key
                for key in keys
                if get_offload_group_idx(key) not in chunked
                or scheduler.ends_a_hit(key, req_context)
            ]
            if (result := prepare(wanted, req_context, **options)) is not None:
                scheduler.observe_copy(req_context.req_id, result.keys_to_store)
            return result

        intercept(self.connector_scheduler.manager, "prepare_store", prepare_store)

    def use_weights(self, weights: WeightsId) -> None:
        """Also empty the host cache, which a plain reset of the prefix cache keeps."""
        self.reset_cache()
        super().use_weights(weights)

    def reset_cache(self) -> bool:
        """Empty the host cache. vLLM allows that only once between two steps."""
        if not self._is_reset:
            self._is_reset = True
            super().reset_cache()
        return True

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Return the tokens to load from the host cache; None until they are there."""
        scheduler, may_load = self._scheduler, self._kv_transfer_config.is_kv_consumer
        if not scheduler or not scheduler.match(request, num_computed_tokens, may_load=may_load):
            return None, False
        match = super().get_num_new_matched_tokens
        if not scheduler.may_use_host_cache(request.request_id):
            match = lambda *arguments: self.connector_scheduler.get_num_new_matched_tokens(  # noqa: E731
                *arguments, max_num_new_tokens=0
            )
        tokens, is_async = match(request, num_computed_tokens)
        if tokens is None or not scheduler.accepts(request, num_computed_tokens + tokens):
            return None, False
        scheduler.plan_boundaries(request, num_computed_tokens + tokens)
        return tokens, is_async

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Plan the copy into the allocated pages."""
        super().update_state_after_alloc(request, blocks, num_external_tokens)
        if self._scheduler:
            self._scheduler.allocated(request, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        """Return this step's copies."""
        if self._scheduler:
            self._scheduler.observe_step(scheduler_output)
            self._offer_first_states(self._scheduler, scheduler_output)
        copies = super().build_connector_meta(scheduler_output)
        if self._scheduler:
            self._scheduler.end_step(scheduler_output)
        self._is_reset = False
        self._copying.update(copies.store_jobs)
        return copies

    def _offer_first_states(self, scheduler: TierScheduler, output: Any) -> None:
        """Have vLLM copy the recurrent states of its own hits. It offers only those it computes."""
        configs = self.connector_scheduler.config.kv_group_configs
        recurrent = [group for group in configs if group.requires_cow_source]
        blocks = output.kv_connector_block_state
        for request_id in output.num_scheduled_tokens if recurrent else ():
            if start := scheduler.lacks_first_state(request_id):
                tables = blocks.get_block_ids(request_id)
                blocks.boundary_state_offloads.setdefault(request_id, []).extend(
                    (at.group_idx, tables[at.group_idx][start // at.tokens_per_block - 1], start)
                    for at in recurrent
                )

    def update_connector_output(self, connector_output: Any) -> None:
        """Start the saves of the rows that have reached the host cache."""
        self._monitor.provenance.adapters.confirm()
        report = connector_output.kv_connector_worker_meta
        self._copying.difference_update(getattr(report, "completed_jobs", ()))
        super().update_connector_output(connector_output)

    def request_finished(self, request: Any, block_ids: Any) -> Any:
        """See `request_finished_all_groups`."""
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> Any:
        """Record the request's metrics, and report its invalid parameters."""
        report = self._scheduler.finished(request) if self._scheduler else None
        is_delayed, params = super().request_finished_all_groups(request, block_ids)
        return is_delayed, params or report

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
            return worker

        intercept(spec, "get_worker", get_worker)  # only this call shows how vLLM fills a row
        super().register_kv_caches(kv_caches)
        del spec.get_worker
        self._describe(kv_caches, spans=spans, is_auditable=bool(spans))

    def wait_for_save(self) -> None:
        """Queue this step's copies to the host cache, which vLLM starts in the next step."""
        super().wait_for_save()
        copies = self._get_connector_metadata()
        if copies.store_jobs and not vllm.envs.VLLM_ENABLE_V1_MULTIPROCESSING:
            # An in-process engine takes no next step after a batch's last token.
            self.connector_worker.start_kv_transfers(replace(copies, load_jobs={}))
            self.connector_worker.worker.wait(set(copies.store_jobs))


def _offloading_config(vllm_config: Any, kv_cache_config: Any, options: routes.Options) -> Any:
    """Return a copy of the configuration, with the options of `OffloadingConnector`."""
    groups = releases.groups_of(kv_cache_config)
    is_sparse = any(not group.kinds <= routes.FULL_KINDS for group in groups)
    extra = {
        "spec_name": "TieringOffloadingSpec",
        "secondary_tiers": [{"type": KvorumTier.__name__, "module_path": __name__}],
        # A longer row of a sparse group could include pages that vLLM has already freed.
        "blocks_per_chunk": 1
        if is_sparse
        else max(1, limits.BLOCK_TOKENS_DEFAULT // groups[0].page_tokens),
        # Generated tokens would lack the window or state that a hit needs.
        "offload_prompt_only": is_sparse,
        "canonical_layout": options.canonical_layout,
    }
    if vllm_config.device_config.device_type == "cpu":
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
    extra["cpu_bytes_to_use"] = cache_bytes(
        vllm_config, kv_cache_config, layout, options.cpu_bytes_to_use, get_cgroup_memory_limit()
    )
    return config
