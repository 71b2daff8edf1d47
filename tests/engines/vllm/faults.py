"""Steps of a real engine that leave wrong KV in vLLM's prefix cache."""

import contextlib
import secrets
from unittest import mock

import torch
from vllm.model_executor.layers.linear import UnquantizedLinearMethod

from kvorum.client.engines.shared.model_code import ModelCode
from tests.engines.vllm.engine import sampling


def step(engine):
    for state in engine.scheduler.states.values():  # or most steps would only wait
        if state.pending:
            state.pending.result()
    engine.llm.llm_engine.step()


@contextlib.contextmanager
def wrong_layers(factor):
    """Multiply the output of every linear layer by `factor`, as a faulty kernel would."""
    apply = UnquantizedLinearMethod.apply
    with (
        mock.patch.object(ModelCode, "change", return_value=""),  # or the engine would share no KV
        mock.patch.object(
            UnquantizedLinearMethod, "apply", lambda *args, **named: factor * apply(*args, **named)
        ),
    ):
        yield


def erase_pages(engine):
    """Attention multiplies the unused slots of a page by zero, which does not remove a NaN."""
    with torch.inference_mode():
        for layer in engine.core.vllm_config.compilation_config.static_forward_context.values():
            layer.kv_cache.zero_()


def finish_steps(engine):
    """Give the scheduler the outputs of the steps in flight."""
    while engine.core.batch_queue:
        with mock.patch.object(engine.core.scheduler, "has_requests", return_value=False):
            step(engine)


def fail_step(engine, *, keeps_reports=True):
    """Make the next step with tokens compute wrong KV and raise, and then abort all requests.

    With `keeps_reports`, the scheduler still learns which transfers have ended, as it can from an
    earlier output on a GPU. Otherwise vLLM waits for its own transfers forever.
    """
    core, scheduler = engine.core, engine.core.scheduler
    update, lost = scheduler.update_from_output, []

    def fail(planned, output):
        if not planned.total_num_scheduled_tokens:
            return update(planned, output)
        lost.append((planned, output))
        raise torch.OutOfMemoryError

    finish_steps(engine)
    with (
        wrong_layers(0.5),
        mock.patch.object(scheduler, "update_from_output", fail),
        contextlib.suppress(torch.OutOfMemoryError),
    ):
        while scheduler.has_unfinished_requests():
            step(engine)
    while core.batch_queue:
        future, planned, _ = core.batch_queue.pop()
        lost.append((planned, future.result()))
    for _, output in lost:
        if keeps_reports and output.kv_connector_output:
            scheduler._update_from_kv_xfer_finished(output.kv_connector_output)
    scheduler.processed_step_seq = scheduler.sched_step_seq  # or it never frees their pages
    scheduler._drain_deferred_frees()
    engine.llm.llm_engine.abort_request(list(scheduler.requests), internal=True)


def withdraw_chunk(engine, prompt, adapter=None):
    """Have an idle engine with priorities plan a later chunk of a prompt, and then preempt it.

    Return whether it did: after a hit, there may be no such chunk.
    """
    api, scheduler = engine.llm.llm_engine, engine.core.scheduler
    allocate = scheduler.kv_cache_manager.allocate_slots

    def add(token_ids, priority):
        request, name = {"prompt_token_ids": token_ids}, secrets.token_hex(8)
        name = api.add_request(name, request, sampling(4), lora_request=adapter, priority=priority)
        added = scheduler.requests[name]
        while added not in scheduler.running:
            step(engine)
            finish_steps(engine)
        return added

    def run_out_of_pages(request, *args, **named):
        if request is urgent and victim in scheduler.running:
            return None
        return allocate(request, *args, **named)

    victim = add(prompt, 1)
    with mock.patch.object(scheduler.scheduler_config, "long_prefill_token_threshold", 8):
        urgent = add(prompt[-4:], 0)
    is_prefilling = victim.is_prefill_chunk
    with (
        mock.patch.object(scheduler.scheduler_config, "long_prefill_token_threshold", 128),
        mock.patch.object(scheduler.kv_cache_manager, "allocate_slots", run_out_of_pages),
        mock.patch.object(scheduler.connector, "has_pending_block_frees", return_value=False),
    ):
        step(engine)
    return is_prefilling and victim.num_preemptions == 1
