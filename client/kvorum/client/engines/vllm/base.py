"""What the connectors of both routes share: the handshake, the start and changes of weights.

At the start, vLLM calls in this order:

1. in each worker, `register_kv_caches`: before the model's warm-up, or after it if the KV cache
   is extensible;
2. in the scheduler, `bind_kv_cache_manager`;
3. in each worker, `get_handshake_metadata`;
4. in the scheduler, `set_xfer_handshake_metadata_pp_aware`, with all of those results.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar

import vllm.envs
from vllm.distributed import kv_events
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorWorkerMetadata,
    SupportsHMA,
)

from kvorum.client.engines.shared.audit.kv_distance import Span
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.settings import data_path
from kvorum.client.engines.vllm import identity, ranks, releases, routes
from kvorum.client.engines.vllm.auditor import Auditor
from kvorum.client.engines.vllm.events.host_pages import HostPages
from kvorum.client.engines.vllm.events.own_pages import OwnPages
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.loaded_weights import changed_code, checksum_weights, model_sources
from kvorum.client.engines.vllm.messages import (
    Coverage,
    Formats,
    Handshake,
    PageFormat,
    total_coverage,
)
from kvorum.client.engines.vllm.page_formats import page_format
from kvorum.client.engines.vllm.planning.planner import EngineContext, Planner
from kvorum.client.engines.vllm.precision import arithmetic_bits
from kvorum.client.engines.vllm.provenance.held_adapters import held_adapters
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys, request_keys
from kvorum.client.engines.vllm.provenance.transfer_params import params_for_offload
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.weight_updates import Probes, WeightMonitor, WeightsId
from kvorum.core.errors import KvorumError

_LOG: Final = logging.getLogger("vllm.kvorum")  # vLLM prints only its own at the info level

SchedulerSide = TypeVar("SchedulerSide", bound=Planner[Any])


def _log_like_vllm() -> None:
    """Give the client's warnings vLLM's level and time. Python would print only their text."""
    logger = logging.getLogger("kvorum")
    if not logger.hasHandlers():
        for handler in logging.getLogger("vllm").handlers:
            logger.addHandler(handler)


class RouteConnector(KVConnectorBase_V1, SupportsHMA, Generic[SchedulerSide]):  # type: ignore[misc]  # vLLM is untyped here
    """A connector whose scheduler side starts once every worker has described its pages.

    That happens in vLLM's handshake. In a `MultiConnector`, where NIXL needs the handshake for
    itself, it happens in a first step, and requests wait for that.
    """

    _options: routes.Options
    _monitor: WeightMonitor
    _scheduler: SchedulerSide | None = None
    _host_pages: HostPages | None = None
    _format: PageFormat | None = None
    """A worker's format, until it has been sent."""
    _workers_dtype = ""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # vLLM may check the types of these messages, whose module does not import it.
        KVConnectorHandshakeMetadata.register(PageFormat)
        KVConnectorWorkerMetadata.register(Handshake)
        _log_like_vllm()
        super().__init__(*args, **kwargs)

    @abstractmethod
    def _open(self, formats: Formats, engine: EngineContext) -> tuple[SchedulerSide, str]:
        """Connect, and return the scheduler side and its description for the log."""

    def _on_rehash(self, request: Request) -> None:
        """Discard what the route has derived from a request's earlier block hashes."""

    @property
    def requires_kv_delivery(self) -> bool:
        """A lost save is only a later miss."""
        return False

    def _process_settings(self, offset: int) -> routes.Options:
        """Give each process its own metrics port: an engine's scheduler, then its workers."""
        config, parallel = self._vllm_config, self._vllm_config.parallel_config
        dtype = self._workers_dtype or config.cache_config.cache_dtype
        settings = self._options.with_dtype(config.model_config.dtype if dtype == "auto" else dtype)
        if settings.metrics_port is None:
            return settings
        engine = parallel.data_parallel_index * (parallel.world_size + 1)
        return replace(settings, metrics_port=settings.metrics_port + engine + offset)

    # The scheduler's methods.

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Identify the weights while the engine starts, before anything can update them."""
        super().bind_kv_cache_manager(kv_cache_manager)
        revision = self._options.weights_revision
        probes = Probes(checksum_weights, held_adapters, model_sources, changed_code)
        self._monitor = WeightMonitor(
            self._vllm_config, kv_cache_manager, revision, probes, self._on_rehash
        )

    def set_xfer_handshake_metadata_pp_aware(self, metadata: Formats) -> None:
        """Derive the fingerprint from the workers' page formats, and connect."""
        # A `MultiConnector` passes on the handshake of another connector, or an empty one.
        is_ours = metadata and all(isinstance(page, PageFormat) for page in metadata.values())
        if self._scheduler or not is_ours:
            return
        reason = routes.reuse_obstacle(self._vllm_config)
        is_off = not all(page.prefix_caching for page in metadata.values())
        if is_off and vllm.envs.VLLM_BATCH_INVARIANT:
            reason = "vLLM turns prefix caching off for batch invariance"
        if fault := next((page.fault for page in metadata.values() if page.fault), ""):
            reason = f"the self-test of its transfers has failed: {fault}"
        is_trusted = self._options.trusted_media_ids
        keys = request_keys(self._vllm_config, reason, trusts_media_ids=is_trusted)
        release = self._options.compatible_release
        earlier = release and identity.stored_fingerprints(
            self._vllm_config, self._options, self._monitor.revision, release
        )
        coverage = total_coverage(metadata)
        self._workers_dtype = next(iter(metadata.values())).cache_dtype
        is_auditable = coverage.audit > 0
        bits = arithmetic_bits(self._vllm_config)
        auditor = Auditor(self._options.audit, bits, is_enabled=is_auditable)
        side, details = self._start_scheduler(metadata, keys, auditor)
        self._scheduler = side
        audit = f"{self._options.audit} audit_bits={bits}" if is_auditable else "unavailable"
        details += f" {coverage} audit={audit} engine={auditor.engine:06x}"
        if earlier and side.client.fingerprint not in earlier:
            message = "Kvorum cannot use the KV of vLLM %s: its pages or settings differ"
            _LOG.warning(message, release)
        elif release and not earlier:
            _LOG.warning("Kvorum found no KV of vLLM %s for these weights", release)
        groups = releases.groups_of(self._vllm_config, self._kv_cache_config)
        page_tokens = [group.page_tokens for group in groups]
        self._monitor.start(self, page_tokens)
        self._start_events(side, page_tokens)
        namespace = side.client.namespace
        _LOG.info("Kvorum connector started: namespace=%s %s; %s", namespace, details, data_path())
        if reason:
            _LOG.warning("every request bypasses Kvorum: %s", reason)

    def _start_scheduler(
        self, formats: Formats, keys: RequestKeys, auditor: Auditor
    ) -> tuple[SchedulerSide, str]:
        config, monitor = self._vllm_config, self._monitor
        is_alone = config.parallel_config.data_parallel_size == 1
        idle = IdleWait(monitor.provenance.steps, is_enabled=is_alone)
        if not monitor.is_in_process:
            idle.watch_input(monitor.input_queue)
        engine = EngineContext(
            keys,
            monitor.provenance,
            auditor,
            idle,
            monitor.is_paused,
            may_save=self._kv_transfer_config.is_kv_producer,
            may_load=self._kv_transfer_config.is_kv_consumer,
            is_traced=bool(config.observability_config.otlp_traces_endpoint),
            model=str(config.model_config.served_model_name or ""),
            gpus=config.parallel_config.world_size,
        )
        try:
            return self._open(formats, engine)
        except BaseException:
            idle.close()
            raise

    def on_new_request(self, request: Request) -> None:
        """Start the request's lookup."""
        with params_for_offload(request):
            super().on_new_request(request)
        if self._scheduler:
            self._scheduler.arrived(request)

    def get_external_cache_hit_sources(
        self, request: Request, num_external_tokens: int
    ) -> dict[Any, int]:
        """Divide a hit by its source, for the metrics of vLLM 0.32 and later."""
        tokens = (
            self._scheduler.hit_sources(request, num_external_tokens) if self._scheduler else {}
        )
        return {releases.hit_source(source): count for source, count in tokens.items()}

    def update_connector_output(self, connector_output: Any) -> None:
        """Pass on what the workers have reported."""
        if isinstance(report := connector_output.kv_connector_worker_meta, Handshake):
            self.set_xfer_handshake_metadata_pp_aware(report.formats)
        else:
            super().update_connector_output(connector_output)

    def has_pending_push_work(self) -> bool:
        """Make an idle engine take the step that has the handshake."""
        return not self._scheduler or bool(super().has_pending_push_work())

    def take_events(self) -> list[Any]:
        """Return the KV events of the host node."""
        inherited = list(super().take_events())
        if self._host_pages is None:
            return inherited
        events = self._host_pages.take_events()
        # Those of the tier route's host cache have the same medium, so they would remove ours.
        return events if self._host_pages.has_host else inherited

    def reset_cache(self) -> bool:
        """Keep the stored KV, which stays valid for the weights that computed it."""
        super().reset_cache()
        return True

    def release_pages(self, call_workers: Callable[..., list[Any]]) -> None:
        """Internal: see `WeightsListener`. Only the direct route holds pages."""

    def undo_loads(self, free_pages: Callable[[Request], bool]) -> None:
        """Internal: see `WeightsListener`."""
        if self._scheduler:
            self._scheduler.undo_loads(free_pages)

    def before_step(self, free_pages: Callable[[Request], bool]) -> None:
        """Internal: see `WeightsListener`."""
        if self._scheduler:
            self._scheduler.before_step(free_pages)

    @abstractmethod
    def after_step(self, *, follows_failure: bool) -> None:
        """Internal: see `WeightsListener`."""

    def bypass(self, reason: str) -> None:
        """Internal: see `WeightsListener`."""
        if self._scheduler:
            self._scheduler.suspend(reason)
        _LOG.warning("every request bypasses Kvorum: %s", reason)

    def use_weights(self, weights: WeightsId) -> None:
        """Internal: see `WeightsListener`."""
        if (side := self._scheduler) is None:
            return
        side.suspend("the weights have changed")
        variant = weights.variant
        is_other = weights.revision != side.client.fingerprint.weights_revision
        is_named = self._options.namespace is not None  # such a namespace holds one fingerprint
        if is_other and is_named:
            variant = digest(weights.revision, variant)
        try:
            side.resume(variant, None if is_named else weights.revision)
        except KvorumError as error:
            self.bypass(f"the namespace of the new weights cannot be opened: {error}")
            return
        if weights.is_private:
            _LOG.warning("Kvorum cannot verify the weights: this engine shares no KV with others")
        else:
            message = "Kvorum detected other weights: namespace=%s variant=%s"
            _LOG.info(message, side.client.namespace, variant[:16] or "none")

    def _start_events(self, side: SchedulerSide, page_tokens: list[int]) -> None:
        cache = self._kv_cache_manager
        if not cache.block_pool.enable_kv_cache_events:
            return
        if (spans := side.finder.spans()) and self._kv_transfer_config.is_kv_consumer:
            self._host_pages = HostPages(side, cache, spans, page_tokens[spans.group], kv_events)
        # Only now, because `HostPages` copies the block pool, whose methods this replaces.
        OwnPages(cache, side.origin_of, side.provenance.origins.is_current, kv_events).start()

    # The workers' methods.

    def _worker_settings(self) -> routes.Options:
        return self._process_settings(1 + self._vllm_config.parallel_config.rank)

    def _describe(  # keyword-only
        self,
        kv_caches: dict[str, Any],
        page_bytes: int = 0,
        *,
        checked: Iterable[str],
        audited: Iterable[str],
        spans: Mapping[int, list[Span]] | None = None,
        fault: str = "",
    ) -> None:
        """Set this worker's format, with the layers that the NaN check and the audit read."""
        page = page_format(self._vllm_config, self._kv_cache_config, kv_caches, page_bytes)
        modules = self._vllm_config.compilation_config.static_forward_context
        own = {
            name
            for name in kv_caches
            if not getattr(modules[name], "kv_sharing_target_layer_name", None)
        }
        coverage = Coverage(len(own), len(own & {*checked}), len(own & {*audited}))
        self._format = replace(page, coverage=coverage, spans=spans or {}, fault=fault)

    def get_handshake_metadata(self) -> Any:
        """Describe this worker's pages to the scheduler, unless this is in a `MultiConnector`."""
        if get_kv_transfer_group() is not self:
            return None
        page, self._format = self._format, None
        return page

    def build_connector_worker_meta(self) -> Any:
        """Describe this worker's pages if the handshake did not. No transfer has started then."""
        if self._format is None:
            return super().build_connector_worker_meta()
        page, self._format = self._format, None
        stage, shard, _ = ranks.position(self._vllm_config.parallel_config)
        return Handshake({(stage, shard): page})
