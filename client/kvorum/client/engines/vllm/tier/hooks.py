"""What the tier route does around the calls of vLLM's `OffloadingConnector`, in the scheduler.

`connector` lists those calls in their order. A hook gets the method that it wraps as an argument.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeAlias

from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.planning.planner import RETRY_STEPS
from kvorum.client.engines.vllm.tier.checked_copies import PendingCopies
from kvorum.client.engines.vllm.tier.host_keys import PrimaryTier
from kvorum.client.engines.vllm.tier.scheduler import Match, TierScheduler
from kvorum.client.engines.vllm.weight_updates import intercept

Hit: TypeAlias = tuple[int | None, bool]
"""The tokens to load, or None for a retry in a later step; and whether they load asynchronously."""


class SchedulerHooks:
    """Connects a `TierScheduler` to vLLM's `OffloadingConnectorScheduler`, here `offloading`.

    Args:
        scheduler: decides what is loaded and saved.
        offloading: plans the copies. Its manager's methods for stores are replaced.
        primary: its host cache.
        workers: the number of workers, each of which reports every copy.
        chunked_groups: those of chunked attention of which only windows are copied.
    """

    def __init__(
        self,
        scheduler: TierScheduler,
        offloading: Any,
        primary: PrimaryTier,
        *,
        workers: int,
        chunked_groups: Collection[int] = (),
    ) -> None:
        self._scheduler = scheduler
        self._offloading = offloading
        self._primary = primary
        self._workers = workers
        self._chunked_groups = chunked_groups
        self._pending = PendingCopies(scheduler.provenance.steps, workers)
        self._copying: Counter[int] = Counter()
        """For each copy from or to the host cache, the workers that have not reported its end."""
        self._copies_before_reset: set[int] = set()
        self._adds_last = _needs_last_boundary(offloading.config)
        intercept(offloading.manager, "prepare_store", self._prepare_store)
        intercept(offloading.manager, "complete_store", self._pending.complete_store)

    @property
    def running_copies(self) -> int:
        """The number of copies whose end a worker has not reported."""
        return len(self._copying)

    def match(
        self, match: Callable[[Request, int], Hit], request: Request, local_tokens: int
    ) -> Hit:
        """Wrap `get_num_new_matched_tokens`."""
        if not self._copying.keys().isdisjoint(self._copies_before_reset):
            return None, False  # vLLM has freed their rows, so they could overwrite a load
        scheduler = self._scheduler
        if scheduler.match(request, local_tokens) is Match.RETRY:
            return None, False
        if scheduler.may_use_host_cache(request.request_id):
            tokens, is_async = match(request, local_tokens)
        else:
            tokens, is_async = self._offloading.get_num_new_matched_tokens(
                request, local_tokens, max_num_new_tokens=0
            )
        if tokens is None or scheduler.check_hit(request, local_tokens + tokens) is Match.RETRY:
            return None, False
        scheduler.plan_boundaries(request, local_tokens + tokens, adds_last=self._adds_last)
        return tokens, is_async

    def plan_step(self, plan_copies: Callable[[Any], Any], output: Any) -> Any:
        """Wrap `build_connector_meta`."""
        self._scheduler.observe_step(output)
        self._offer_first_states(output)
        copies = plan_copies(output)
        self._scheduler.end_step(output)
        self._pending.plan(copies.store_jobs)
        self._copying.update(dict.fromkeys([*copies.store_jobs, *copies.load_jobs], self._workers))
        if self._copying:  # only a step shows that one of vLLM's copies has ended
            self._scheduler.idle.stay_awake(RETRY_STEPS)
        return copies

    def after_step(self, pass_on_reports: Callable[[], None], *, follows_failure: bool) -> None:
        """Act on the end of a step, before its output. `pass_on_reports` must call `confirm`."""
        if follows_failure:  # its output may have had the end of any copy
            self._copying.clear()
        if self._pending.has_early_reports:  # vLLM reads reports only if there is a new one
            pass_on_reports()

    def confirm(self, report: Any, non_finite: Iterable[int]) -> Any:
        """Take the workers' `OffloadingWorkerMetadata`, and return what vLLM may see now."""
        for job_id in non_finite:
            self._scheduler.refuse(self._pending.refuse(job_id))
        self._copying -= Counter(report.completed_jobs)
        return self._pending.confirm(report)

    def before_reset(self) -> None:
        """Record that vLLM is about to empty the host cache."""
        self._copies_before_reset = set(self._copying)

    def _prepare_store(
        self, prepare: Callable[..., Any], keys: Iterable[bytes], req_context: Any, **options: Any
    ) -> Any:
        """Choose the rows that vLLM copies to the host cache.

        KV of unknown origin stays out, because later requests would use and save it.

        Chunked attention is copied only where a sliding window would be. All rows of a long prompt
        of Llama 4 are up to four times the bytes, and keep its last window out of a full cache.
        """
        scheduler, request_id = self._scheduler, req_context.req_id
        if not scheduler.may_use_host_cache(request_id):
            return prepare([], req_context, **options)
        # vLLM also offers pages that a preempted, aborted or failed request has not written.
        end = scheduler.copyable_tokens(request_id)
        settled, wanted = scheduler.settled_ends(request_id), []
        for key in keys:
            group = self._primary.group_of(key)
            position = req_context.get_offload_key_position(key) or 0
            if position > end or not end or position in settled.get(group, ()):
                continue
            if group not in self._chunked_groups or scheduler.ends_a_hit(key, req_context):
                wanted.append(key)
        scheduler.observe_offer(wanted, req_context)
        if (result := prepare(wanted, req_context, **options)) is not None:
            scheduler.observe_copy(request_id, result.keys_to_store)
        return result

    def _offer_first_states(self, output: Any) -> None:
        """Have vLLM copy the recurrent states of its own hits. It offers only those it computes."""
        configs = self._offloading.config.kv_group_configs
        recurrent = [group for group in configs if group.requires_cow_source]
        for request_id in output.num_scheduled_tokens if recurrent else ():
            if start := self._scheduler.lacks_first_state(request_id):
                blocks = output.kv_connector_block_state
                tables = blocks.get_block_ids(request_id)
                blocks.boundary_state_offloads.setdefault(request_id, []).extend(
                    (at.group_idx, tables[at.group_idx][start // at.tokens_per_block - 1], start)
                    for at in recurrent
                )


def _needs_last_boundary(config: Any) -> bool:
    """Return whether vLLM may keep a prompt's last window or state where no hit can end."""
    groups = config.kv_group_configs
    if config.supports_partial_tail:  # such rows stay in the host cache
        return True
    if any(getattr(group, "is_eagle_group", False) for group in groups):
        return True  # the prompt may end before the draft model's extra row does
    # With decode context parallelism, a row of attention spans several rows of state.
    longest = max(group.tokens_per_chunk for group in groups)
    return any(group.requires_cow_source and group.tokens_per_chunk < longest for group in groups)
