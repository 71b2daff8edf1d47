"""`KvorumConnector`: selects the route, and adapts vLLM's interface to the direct one.

`base` has the calls at the start. After `on_new_request`, each step has these, in order:

1. In the scheduler: `get_num_new_matched_tokens` and `update_state_after_alloc` for each request
   that it admits, and then `build_connector_meta`.
2. In each worker: `bind_connector_metadata`, and after the forward pass `start_load_kv`,
   `get_finished`, `get_block_ids_with_load_errors` and `build_connector_worker_meta`.
3. In the scheduler, unless the step has failed: `after_step`, `request_finished` and
   `update_connector_output`.

With asynchronous scheduling or pipeline stages, later steps reach 1 before this one reaches 3.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from kvorum.client.engines.vllm import identity, ranks, releases, routes
from kvorum.client.engines.vllm.base import RouteConnector
from kvorum.client.engines.vllm.finite import FiniteCheck, float_views
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.messages import Formats, Results, Transfers
from kvorum.client.engines.vllm.pages import PagedKv
from kvorum.client.engines.vllm.planner import Checks
from kvorum.client.engines.vllm.precision import audited_layers
from kvorum.client.engines.vllm.scheduler import Scheduler
from kvorum.client.engines.vllm.worker import Worker
from kvorum.core.errors import InvalidArgumentError


class KvorumConnector(RouteConnector[Scheduler]):
    """Shares vLLM's KV through a Kvorum cluster.

    vLLM creates one instance in its scheduler and one in each worker. For a model with sliding
    windows or recurrent state, that is an instance of vLLM's `OffloadingConnector` instead, with
    Kvorum as its secondary tier. docs/guides/vllm.md lists the options.

    Raises:
        KvorumError: at startup, if an option is invalid, the model is not supported, or the cluster
            rejects the token or fingerprint.
    """

    def __new__(cls, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> Any:
        """Return a connector of the route that serves these KV cache groups."""
        if routes.choose(vllm_config, kv_cache_config) == routes.DIRECT:
            releases.check_implemented(cls)
            return super().__new__(cls)
        releases.check(releases.TIER_NEEDS)
        from kvorum.client.engines.vllm.tier import connector, secondary  # noqa: PLC0415  # checked

        releases.check_implemented(connector.TierConnector, secondary.KvorumTier)
        return connector.TierConnector(vllm_config, role, kv_cache_config)

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._options = routes.Options.of(vllm_config)
        self._page_tokens = releases.groups_of(vllm_config, kv_cache_config)[0].page_tokens
        # vLLM's default fails a request whose load fails. Its scheduler reads this after us.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"
        self._worker: Worker | None = None
        self._results = Results()
        self._failed_pages: set[int] = set()

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str | None:
        """Prepare the route: this is vLLM's only call before it groups the model's layers."""
        return "LBHNC" if routes.prepare(vllm_config) else None  # as `OffloadingConnector` does

    def shutdown(self) -> None:
        """Finish the saves and close the client."""
        if side := self._worker or self._scheduler:
            side.close()

    # The scheduler's methods.

    def _open(self, formats: Formats, checks: Checks) -> tuple[Scheduler, str]:
        config, settings = self._vllm_config, self._process_settings(0)
        revision, release = self._monitor.revision, self._options.compatible_release
        session = identity.session_of(
            config, self._page_tokens, formats, settings, revision, release=release
        )
        block_tokens = session.fingerprint.block_tokens
        page_bytes = max(page.page_bytes for page in formats.values())
        needed = 2 * page_bytes * block_tokens // self._page_tokens  # a block in each direction
        if settings.memory_bytes < needed:
            raise InvalidArgumentError(
                f"Kvorum's memory_bytes is {settings.memory_bytes}",
                field="memory_bytes",
                limit=f"at least {needed} for this model",
            )
        scheduler = Scheduler(
            settings,
            session,
            checks=checks,
            pool=self._kv_cache_manager.block_pool,
            page_tokens=self._page_tokens,
            page_bytes=page_bytes,
            workers=len(formats) * ranks.copies(config.parallel_config),
        )
        draft = config.speculative_config
        scheduler.shares_pages = config.cache_config.enable_prefix_caching
        scheduler.drops_last_page = draft is not None and releases.draft_reads_ahead(draft)
        scheduler.steps_alone = config.parallel_config.data_parallel_size == 1
        return scheduler, f"route=direct block_tokens={block_tokens}"

    def release_pages(self, call_workers: Callable[..., list[Any]]) -> None:
        """Internal: finish the saves. Few callers notice that a reset has failed."""
        if self._scheduler:
            self._scheduler.release_pages(call_workers)

    def after_step(self, *, follows_failure: bool) -> None:
        """Internal: see `WeightsListener`."""
        if self._scheduler and follows_failure:
            self._scheduler.recover_saves(self._monitor.run_in_workers)
        self._send_last_saves()

    def _send_last_saves(self) -> None:
        """An in-process engine takes no step after its last request."""
        if self._scheduler and self._monitor.is_in_process and not self._scheduler.has_requests:
            self._scheduler.send_saves(self._monitor.run_in_workers)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Return the tokens to load asynchronously; None while the lookup runs."""
        if not self._scheduler:
            return None, False
        may_load = self._kv_transfer_config.is_kv_consumer
        tokens = self._scheduler.match(request, num_computed_tokens, may_load=may_load)
        return tokens, bool(tokens)

    def update_state_after_alloc(
        self, request: Request, blocks: Any, num_external_tokens: int
    ) -> None:
        """Plan the load into the allocated pages."""
        pages = blocks.get_block_ids()[0] if num_external_tokens else []
        if self._scheduler:
            self._scheduler.allocated(request, pages, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Transfers:
        """Return this step's transfers."""
        if not self._scheduler:
            return Transfers(None, [], [])
        return self._scheduler.plan(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        """Release the pages of finished saves."""
        if self._scheduler and (results := connector_output.kv_connector_worker_meta):
            self._scheduler.apply(results)
        else:
            super().update_connector_output(connector_output)

    def request_finished(self, request: Request, block_ids: object) -> tuple[bool, Any]:
        """Let vLLM free the request; its saves hold their own references to pages."""
        report = self._scheduler.finished(request) if self._scheduler else None
        self._send_last_saves()
        return False, report

    def request_finished_all_groups(self, request: Request, block_ids: Any) -> tuple[bool, Any]:
        """See `request_finished`."""
        return self.request_finished(request, block_ids[0])

    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping until its transfers have ended."""
        return not self._scheduler or self._scheduler.is_saving or self._scheduler.is_loading

    def has_pending_block_frees(self) -> bool:
        """Make vLLM wait for pages that saves will release, instead of preempting a request."""
        return self._scheduler is not None and self._scheduler.holds_free_pages

    # The workers' methods.

    @property
    def supports_transfer_polling(self) -> bool:
        """Let vLLM collect a load between two steps, so that its request runs a step sooner."""
        return True

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        """Keep the KV tensors."""
        outermost = get_kv_transfer_group()._kv_transfer_config  # noqa: SLF001  # vLLM has no getter
        if outermost.kv_load_failure_policy != "recompute" and outermost.is_kv_consumer:
            raise InvalidArgumentError(
                "in a MultiConnector, a failed load from Kvorum would fail its request",
                field="kv_load_failure_policy",
                hint='add "kv_load_failure_policy": "recompute" beside "kv_connector": '
                '"MultiConnector"',
            )
        self._kv = PagedKv(kv_caches.values(), self._kv_cache_config.num_blocks)
        views = float_views(self._vllm_config, kv_caches)
        self._finite = FiniteCheck(views.values(), self._kv_cache_config.num_blocks)
        audited = audited_layers(self._vllm_config, kv_caches)
        self._audited = {kv_caches[name].data_ptr(): kind for name, kind in audited.items()}
        self._describe(kv_caches, self._kv.page_bytes, is_auditable=bool(audited))

    def bind_connector_metadata(self, connector_metadata: Any) -> None:
        """Start the saves. Their pages are from earlier steps, so they need not follow this one."""
        super().bind_connector_metadata(connector_metadata)
        worker, transfers = self._step()
        while worker and transfers.saves:
            worker.start_save(transfers.saves.pop(0))

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Start this step's loads."""
        worker, transfers = self._step()
        while worker and transfers.loads:
            worker.start_load(transfers.loads.pop(0))
        if worker:
            worker.give_up_loads(transfers.given_up)
            worker.drop_saves(transfers.dropped)
            if transfers.is_idle:
                worker.wait_for_result()

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Return at once: a request is scheduled only after its whole load."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **_: Any) -> None:
        """Do nothing: saves start outside the forward pass, which CUDA graphs can then capture."""

    def wait_for_save(self) -> None:
        """Do nothing: vLLM may also call this for a step that fails."""

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        """Collect the transfers that have ended; return the requests whose loads did."""
        if self._worker is None:
            return None, set()
        results, self._failed_pages = self._worker.take_results()
        # Between two steps, vLLM takes the results only if a load has ended.
        self._results = self._results.aggregate(results)
        return None, {load.request_id for load in results.loads}

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the pages that those loads did not fill, for vLLM to recompute."""
        return self._failed_pages

    def build_connector_worker_meta(self) -> Any:
        """Return the transfers that `get_finished` collected."""
        if self._results.loads or self._results.saves:
            results, self._results = self._results, Results()
            return results
        return super().build_connector_worker_meta()

    def _step(self) -> tuple[Worker | None, Transfers]:
        transfers: Transfers = self._get_connector_metadata()
        if self._worker is None and transfers.session is not None:
            self._worker = Worker(
                self._worker_settings(),
                self._kv,
                transfers.session,
                self._page_tokens,
                ranks.position(self._vllm_config.parallel_config),
                formats=self._audited,
                finite=self._finite,
            )
        if self._worker is not None and transfers.session is not None:
            self._worker.use(transfers.session.fingerprint)
        return self._worker, transfers
