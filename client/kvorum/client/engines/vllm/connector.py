"""`KvorumConnector`: the start of an engine, and changes of its weights.

At the start, vLLM calls in this order:

1. in each worker, `register_kv_caches`: before the model's warm-up, or after it if the KV cache
   is extensible;
2. in the scheduler, `bind_kv_cache_manager`;
3. in each worker, `get_handshake_metadata`;
4. in the scheduler, `set_xfer_handshake_metadata_pp_aware`, with all of those results.

`step_calls` has the calls of each step.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any, Final

import vllm.envs
from vllm.distributed import kv_events
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorWorkerMetadata,
    SupportsHMA,
)

from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.settings import data_path
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.engine.hooks import EngineObjects
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.events.host_pages import HostPages
from kvorum.client.engines.vllm.events.own_pages import OwnPages
from kvorum.client.engines.vllm.formats import choice
from kvorum.client.engines.vllm.formats.opening import open_blocks, open_rows
from kvorum.client.engines.vllm.messages.handshake import (
    Formats,
    Handshake,
    PageFormat,
    Session,
    page_bytes_of,
    total_coverage,
)
from kvorum.client.engines.vllm.messages.transfers import Results, Transfers
from kvorum.client.engines.vllm.model import identity
from kvorum.client.engines.vllm.model.loaded_weights import (
    changed_code,
    checksum_weights,
    model_sources,
)
from kvorum.client.engines.vllm.model.precision import arithmetic_bits
from kvorum.client.engines.vllm.options import ROWS, Options
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.planner import EngineContext
from kvorum.client.engines.vllm.provenance import step_hooks
from kvorum.client.engines.vllm.provenance.held_adapters import held_adapters
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys, request_keys
from kvorum.client.engines.vllm.provenance.weight_updates import Probes, WeightMonitor, WeightsId
from kvorum.client.engines.vllm.scheduler import PageSize, Scheduler
from kvorum.client.engines.vllm.step_calls import StepCalls
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.worker.parts import open_parts
from kvorum.client.engines.vllm.worker.worker import Worker
from kvorum.core.errors import InvalidArgumentError, KvorumError

_LOG: Final = logging.getLogger("vllm.kvorum")  # vLLM prints only its own at the info level


def _log_like_vllm() -> None:
    """Give the client's warnings vLLM's level and time. Python would print only their text."""
    logger = logging.getLogger("kvorum")
    if not logger.hasHandlers():
        for handler in logging.getLogger("vllm").handlers:
            logger.addHandler(handler)


class KvorumConnector(StepCalls, KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]  # vLLM is untyped here
    """Shares vLLM's KV through a Kvorum cluster.

    vLLM creates one instance in its scheduler and one in each worker. docs/guides/vllm.md lists
    the options.

    Raises:
        KvorumError: at startup, if an option is invalid, the model is not supported, or the cluster
            rejects the token or fingerprint.
    """

    def __new__(cls, *_args: Any, **_kwargs: Any) -> Any:
        """Name the methods that an unsupported release of vLLM has added."""
        releases.check_implemented(cls)
        return super().__new__(cls)

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        self._has_rows = choice.choose(vllm_config, kv_cache_config) == ROWS
        if self._has_rows:
            releases.check(releases.ROW_NEEDS)
        if role is KVConnectorRole.SCHEDULER:
            choice.check_stages(vllm_config, kv_cache_config)
        # vLLM may check the types of these messages, whose modules do not import it.
        KVConnectorHandshakeMetadata.register(PageFormat)
        KVConnectorMetadata.register(Transfers)
        KVConnectorWorkerMetadata.register(Handshake)
        KVConnectorWorkerMetadata.register(Results)
        _log_like_vllm()
        super().__init__(vllm_config, role, kv_cache_config)
        self._options = Options.of(vllm_config)
        groups = releases.groups_of(vllm_config, kv_cache_config)
        self._page_tokens = [group.page_tokens for group in groups]
        self._host_pages: HostPages | None = None
        self._format: PageFormat | None = None
        """A worker's format, until it has been sent."""
        self._workers_dtype = ""
        # vLLM's default fails a request whose load fails. Its scheduler reads this after us.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str | None:
        """Prepare the format: this is vLLM's only call before it groups the model's layers."""
        return "LBHNC" if choice.prepare(vllm_config) else None  # it is in the rows' fingerprint

    @property
    def requires_kv_delivery(self) -> bool:
        """A lost save is only a later miss."""
        return False

    def _process_settings(self, offset: int) -> Options:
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
        self._engine = EngineObjects(kv_cache_manager)
        revision = self._options.weights_revision
        probes = Probes(checksum_weights, held_adapters, model_sources, changed_code)
        self._monitor = WeightMonitor(self._vllm_config, self._engine, revision, probes)

    def set_xfer_handshake_metadata_pp_aware(self, metadata: Formats) -> None:
        """Derive the fingerprint from the workers' page formats, and connect.

        In a `MultiConnector`, NIXL needs the handshake for itself. The formats then arrive with a
        first step, and requests wait for that.
        """
        is_ours = metadata and all(isinstance(page, PageFormat) for page in metadata.values())
        if self._scheduler or not is_ours:
            return
        reason = choice.reuse_obstacle(self._vllm_config)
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
        step_hooks.install(self._engine, self._monitor, self, self._page_tokens)
        self._start_events(side)
        namespace = side.client.namespace
        _LOG.info("Kvorum connector started: namespace=%s %s; %s", namespace, details, data_path())
        if reason:
            _LOG.warning("every request bypasses Kvorum: %s", reason)

    def _start_scheduler(
        self, formats: Formats, keys: RequestKeys, auditor: Auditor
    ) -> tuple[Scheduler[Any], str]:
        """Connect, and return the scheduler side and its description for the log."""
        config, monitor, settings = self._vllm_config, self._monitor, self._process_settings(0)
        open_format = open_rows if self._has_rows else open_blocks
        stored_format, session, details = open_format(
            config, self._kv_cache_config, formats, settings, monitor.revision, auditor
        )
        is_alone = config.parallel_config.data_parallel_size == 1
        idle = IdleWait(monitor.provenance.steps, is_enabled=is_alone)
        if not self._engine.is_in_process:
            idle.watch_input(self._engine.core.input_queue)
        engine = EngineContext(
            keys,
            monitor.provenance,
            auditor,
            idle,
            self._engine.is_paused,
            may_save=self._kv_transfer_config.is_kv_producer,
            may_load=self._kv_transfer_config.is_kv_consumer,
            is_traced=bool(config.observability_config.otlp_traces_endpoint),
            model=str(config.model_config.served_model_name or ""),
            gpus=config.parallel_config.world_size,
        )
        page_bytes = page_bytes_of(formats)
        try:
            scheduler = Scheduler(
                settings,
                session,
                engine,
                stored_format,
                pool=self._engine.cache.block_pool,
                page_sizes={
                    at: PageSize(self._page_tokens[at], page_bytes[at]) for at in page_bytes
                },
                workers=len(formats) * ranks.copies(config.parallel_config),
                shares_pages=config.cache_config.enable_prefix_caching,
            )
        except BaseException:
            idle.close()
            raise
        return scheduler, details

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

    def take_events(self) -> list[Any]:
        """Return the KV events of the host node."""
        return self._host_pages.take_events() if self._host_pages else []

    def reset_cache(self) -> bool:
        """Keep the stored KV, which stays valid for the weights that computed it."""
        return True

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

    def _start_events(self, side: Scheduler[Any]) -> None:
        cache = self._engine.cache
        if not cache.block_pool.enable_kv_cache_events:
            return
        if (spans := side.finder.spans()) and self._kv_transfer_config.is_kv_consumer:
            page_tokens = self._page_tokens[spans.group]
            self._host_pages = HostPages(side, cache, spans, page_tokens, kv_events)
        # Only now, because `HostPages` copies the block pool, whose methods this replaces.
        OwnPages(cache, side.origin_of, side.provenance.origins.is_current, kv_events).start()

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
        self._parts, self._format = open_parts(
            self._vllm_config, self._kv_cache_config, kv_caches, has_rows=self._has_rows
        )

    def get_handshake_metadata(self) -> Any:
        """Describe this worker's pages to the scheduler, unless this is in a `MultiConnector`."""
        if get_kv_transfer_group() is not self:
            return None
        page, self._format = self._format, None
        return page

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

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        """Add the failed requests to the result of `get_finished`."""
        results = super().get_transfer_results(finished_req_ids)
        results.failed_recving = self._failed_requests()
        return results

    def build_connector_worker_meta(self) -> Any:
        """Return the transfers that have ended, or first a format that no handshake has taken."""
        if self._format is None:
            return self._take_results()
        page, self._format = self._format, None
        stage, shard, _ = ranks.position(self._vllm_config.parallel_config)
        return Handshake({(stage, shard): page})

    def _open_worker(self, session: Session) -> Worker:
        parallel, parts = self._vllm_config.parallel_config, self._parts
        if not self._has_rows:
            block_pages = session.fingerprint.block_tokens // self._page_tokens[0]
            parts = {0: [parts[0][0]._replace(block_pages=block_pages)]}
        settings = self._process_settings(1 + parallel.rank)
        return Worker(settings, parts, session, ranks.position(parallel), parallel.rank)
