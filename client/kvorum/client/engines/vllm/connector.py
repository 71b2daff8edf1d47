"""`KvorumConnector`: adapts vLLM's connector interface to `Scheduler` and `Worker`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole
from vllm.distributed.parallel_state import get_pp_group, get_tp_group
from vllm.logger import init_logger

from kvorum.client.engines.connector.settings import ConnectorSettings
from kvorum.client.engines.vllm import identity
from kvorum.client.engines.vllm.messages import PageFormat, Results, Transfers
from kvorum.client.engines.vllm.pages import PagedKv
from kvorum.client.engines.vllm.scheduler import Scheduler
from kvorum.client.engines.vllm.worker import BUFFERS, Worker
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = init_logger("vllm.kvorum")  # vLLM prints only its own loggers at the info level


class KvorumConnector(KVConnectorBase_V1):  # type: ignore[misc]  # vLLM is untyped here
    """Shares vLLM's KV through a Kvorum cluster.

    vLLM creates one instance in its scheduler and one in each worker. The options in
    `kv_connector_extra_config` are those of `ConnectorSettings`, and `weights_revision`.

    Raises:
        KvorumError: at startup, if an option is invalid, the model is not supported, or the cluster
            rejects the token or fingerprint.
    """

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        options = dict(self._kv_transfer_config.kv_connector_extra_config or {})
        self._weights_revision = str(options.pop("weights_revision", None) or "") or None
        self._settings = ConnectorSettings.parse(options)
        identity.check_supported(vllm_config, kv_cache_config)
        self._page_tokens: int = kv_cache_config.kv_cache_groups[0].kv_cache_spec.block_size
        # vLLM's default fails a request whose load fails. Its scheduler reads this after us.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"
        self._scheduler: Scheduler
        self._worker: Worker | None = None
        self._results = Results()
        self._failed_pages: set[int] = set()

    @property
    def requires_kv_delivery(self) -> bool:
        """A lost save is only a later miss."""
        return False

    def shutdown(self) -> None:
        """Finish the saves and close the client."""
        if side := self._worker or getattr(self, "_scheduler", None):
            side.close()

    def _process_settings(self, offset: int) -> ConnectorSettings:
        """Give each process its own metrics port: an engine's scheduler, then its workers."""
        if self._settings.metrics_port is None:
            return self._settings
        parallel = self._vllm_config.parallel_config
        engine = parallel.data_parallel_index * (parallel.world_size + 1)
        return replace(self._settings, metrics_port=self._settings.metrics_port + engine + offset)

    # The scheduler's methods.

    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: Mapping[tuple[int, int], PageFormat]
    ) -> None:
        """Derive the fingerprint from the workers' page formats, and connect."""
        session = identity.session_of(
            self._vllm_config, self._page_tokens, metadata, self._weights_revision
        )
        block_tokens = session.fingerprint.block_tokens
        page_bytes = max(one.page_bytes for one in metadata.values())
        needed = BUFFERS * page_bytes * block_tokens // self._page_tokens
        if self._settings.memory_bytes < needed:
            raise InvalidArgumentError(
                f"memory_bytes is {self._settings.memory_bytes}",
                field="memory_bytes",
                limit=f"at least {needed} for this model",
            )
        self._scheduler = Scheduler(
            self._process_settings(0),
            session,
            keys=identity.RequestKeys(self._vllm_config),
            pool=self._kv_cache_manager.block_pool,
            page_tokens=self._page_tokens,
            page_bytes=page_bytes,
            workers=len(metadata),
        )
        namespace = self._scheduler.client.namespace
        _LOG.info("Kvorum connector started: namespace=%s block_tokens=%d", namespace, block_tokens)

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Return the tokens to load asynchronously; None while the lookup runs."""
        may_load = self._kv_transfer_config.is_kv_consumer
        tokens = self._scheduler.match(request, num_computed_tokens, may_load=may_load)
        return tokens, bool(tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Plan the load into the allocated pages."""
        pages = blocks.get_block_ids()[0] if num_external_tokens else []
        self._scheduler.allocated(request, pages, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Transfers:
        """Return this step's transfers."""
        may_save = self._kv_transfer_config.is_kv_producer
        return self._scheduler.plan(scheduler_output, may_save=may_save)

    def update_connector_output(self, connector_output: Any) -> None:
        """Release the pages of finished saves."""
        if results := connector_output.kv_connector_worker_meta:
            self._scheduler.apply(results)

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, None]:
        """Let vLLM free the request; its saves hold their own references to pages."""
        self._scheduler.finished(request)
        return False, None

    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping until the saves have released their pages."""
        return self._scheduler.is_saving

    def has_pending_block_frees(self) -> bool:
        """Make vLLM wait for pages that saves will release, instead of preempting a request."""
        return self._scheduler.holds_free_pages

    def reset_cache(self) -> bool:
        """Stop using the stored KV: vLLM calls this when its weights may have changed."""
        _LOG.warning("cache reset: this engine shares no KV with others until it restarts")
        self._scheduler.isolate()
        return True

    # The workers' methods.

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        """Keep the KV tensors."""
        self._tensors = kv_caches
        self._kv = PagedKv(kv_caches.values(), self._kv_cache_config.num_blocks)

    def get_handshake_metadata(self) -> PageFormat:
        """Describe this worker's pages to the scheduler."""
        modules = self._vllm_config.compilation_config.static_forward_context
        layers = [
            (
                name,
                modules[name].get_attn_backend().get_name(),
                getattr(modules[name], "isa", None),  # CPU kernels pack pages by instruction set
                str(tensor.dtype),
                tuple(tensor.shape[1:]),
            )
            for name, tensor in self._tensors.items()
        ]
        description = repr((self._kv.device.type, self._kv_cache_config.kv_cache_layout, layers))
        return PageFormat(description, self._kv.page_bytes, self._kv_cache_config.kv_tp_replicas)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Start this step's loads."""
        worker, transfers = self._step()
        for load in transfers.loads:
            worker.start_load(load)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Return at once: a request is scheduled only after its whole load."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **_: Any) -> None:
        """Do nothing: saves start after the forward pass, which CUDA graphs can then capture."""

    def wait_for_save(self) -> None:
        """Start this step's saves, without waiting for them."""
        worker, transfers = self._step()
        while transfers.saves:
            worker.start_save(transfers.saves.pop(0))

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        """Collect the transfers that have ended; return the requests whose loads did."""
        if not get_pp_group().is_last_rank:
            self.wait_for_save()  # with speculation, vLLM may call it on the last stage only
        if self._worker is not None:
            self._results, self._failed_pages = self._worker.take_results()
        return None, {load.request_id for load in self._results.loads}

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the pages that those loads did not fill, for vLLM to recompute."""
        return self._failed_pages

    def build_connector_worker_meta(self) -> Results | None:
        """Return the transfers that `get_finished` collected."""
        return self._results if self._results.loads or self._results.saves else None

    def _step(self) -> tuple[Worker, Transfers]:
        transfers: Transfers = self._get_connector_metadata()
        if self._worker is None:
            pp_rank, tp = get_pp_group().rank_in_group, get_tp_group()
            self._worker = Worker(
                self._process_settings(1 + pp_rank * tp.world_size + tp.rank_in_group),
                self._kv,
                transfers.session,
                self._page_tokens,
                (pp_rank, tp.rank_in_group),
            )
        return self._worker, transfers
