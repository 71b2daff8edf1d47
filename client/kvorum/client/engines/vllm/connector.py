"""`KvorumConnector`: selects the route, and adapts vLLM's interface to the direct one.

`base` has the calls at the start, and `direct.step_calls` those of each step.
"""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorWorkerMetadata,
)

from kvorum.client.engines.shared.floats import format_of
from kvorum.client.engines.vllm import identity, ranks, releases, routes
from kvorum.client.engines.vllm.base import RouteConnector
from kvorum.client.engines.vllm.direct.messages import Results, Transfers
from kvorum.client.engines.vllm.direct.scheduler import Scheduler
from kvorum.client.engines.vllm.direct.step_calls import StepCalls
from kvorum.client.engines.vllm.direct.worker import Worker
from kvorum.client.engines.vllm.finite import float_views
from kvorum.client.engines.vllm.messages import Formats, Session
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.precision import audited_layers
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.pages import Pages
from kvorum.client.engines.vllm.transfer.self_test import find_fault
from kvorum.core.errors import InvalidArgumentError


class KvorumConnector(StepCalls, RouteConnector[Scheduler]):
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
        KVConnectorMetadata.register(Transfers)  # like the handshake in `RouteConnector`
        KVConnectorWorkerMetadata.register(Results)
        super().__init__(vllm_config, role, kv_cache_config)
        self._options = routes.Options.of(vllm_config)
        self._page_tokens = releases.groups_of(vllm_config, kv_cache_config)[0].page_tokens
        # vLLM's default fails a request whose load fails. Its scheduler reads this after us.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str | None:
        """Prepare the route: this is vLLM's only call before it groups the model's layers."""
        return "LBHNC" if routes.prepare(vllm_config) else None  # as `OffloadingConnector` does

    # The scheduler's methods.

    def _open(self, formats: Formats, engine: EngineContext) -> tuple[Scheduler, str]:
        config, settings = self._vllm_config, self._process_settings(0)
        revision, release = self._monitor.revision, self._options.compatible_release
        session = identity.session_of(
            config, self._page_tokens, formats, settings, revision, release=release
        )
        fingerprint = routes.direct_fingerprint(config, session.fingerprint, revision)
        session = session._replace(fingerprint=fingerprint)
        block_tokens = fingerprint.block_tokens
        page_bytes = max(page.page_bytes for page in formats.values())
        needed = 2 * page_bytes * block_tokens // self._page_tokens  # a block in each direction
        if settings.memory_bytes < needed:
            raise InvalidArgumentError(
                f"Kvorum's memory_bytes is {settings.memory_bytes}",
                field="memory_bytes",
                limit=f"at least {needed} for this model",
            )
        draft = config.speculative_config
        scheduler = Scheduler(
            settings,
            session,
            engine,
            pool=self._kv_cache_manager.block_pool,
            page_tokens=self._page_tokens,
            page_bytes=page_bytes,
            workers=len(formats) * ranks.copies(config.parallel_config),
            shares_pages=config.cache_config.enable_prefix_caching,
            drops_last_page=draft is not None and releases.draft_reads_ahead(draft),
        )
        return scheduler, f"route=direct block_tokens={block_tokens}"

    def update_connector_output(self, connector_output: Any) -> None:
        """Release the pages of finished saves."""
        if self._scheduler and (results := connector_output.kv_connector_worker_meta):
            self._scheduler.apply(results)
        else:
            super().update_connector_output(connector_output)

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
        views = float_views(self._vllm_config, kv_caches)
        numbers = {view.data_ptr(): format_of(view.dtype) for view in views.values()}
        layout = PageLayout(kv_caches.values(), self._kv_cache_config.num_blocks, numbers)
        self._pages, fault = self._open_pages(layout)
        audited = audited_layers(self._vllm_config, kv_caches)
        self._audited = {kv_caches[name].data_ptr(): kind for name, kind in audited.items()}
        self._describe(kv_caches, layout.page_bytes, checked=views, audited=audited, fault=fault)

    def _open_pages(self, layout: PageLayout) -> tuple[Pages, str]:
        """Return the pages, and what their self-test has found."""
        device = layout.tensors[0].device
        if device.type == "cpu":
            pages = CpuPages(layout)
            return pages, find_fault(pages)
        from kvorum.client.engines.vllm.transfer import gpu  # noqa: PLC0415  # it needs Triton

        # On other pages, because sleep mode discards the GPU memory that is allocated in this call.
        with gpu.unmonitored_compilation():
            fault = find_fault(gpu.GpuPages(layout, spare_bytes=0))
        return gpu.GpuPages(layout, gpu.spare_bytes(self._vllm_config, device)), fault

    def bind_connector_metadata(self, connector_metadata: Any) -> None:
        """Start the loads and saves. vLLM has cleared the new pages by now."""
        super().bind_connector_metadata(connector_metadata)
        self._start_transfers()

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Return at once: a request is scheduled only after its whole load."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **_: Any) -> None:
        """Do nothing: saves start outside the forward pass, which CUDA graphs can then capture."""

    def wait_for_save(self) -> None:
        """Do nothing: vLLM may also call this for a step that fails."""

    def build_connector_worker_meta(self) -> Any:
        """Return the transfers that `get_finished` collected."""
        return self._take_results() or super().build_connector_worker_meta()

    def _open_worker(self, session: Session) -> Worker:
        return Worker(
            self._worker_settings(),
            self._pages,
            session,
            self._page_tokens,
            ranks.position(self._vllm_config.parallel_config),
            formats=self._audited,
        )
