"""Real vLLM servers on a GPU get back from a host node exactly the KV that they saved.

`GPU_VLLM_ARGS` has more arguments for every server, and `GPU_LOGS` names a directory that keeps the
logs. The doctors run in the background, all at once, while the other tests run.
"""

import itertools
import math
import os
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from bench.serving.gpu.servers import IN_PLACE, Deployment, KvorumEngine
from kvorum.tools.doctor.vllm_check import distance, prompt
from tests.gpu.doctor import run_doctor
from tests.gpu.models import KINDS, LLAMA_TOKEN_BYTES, MAX_TOKENS
from tests.integration.support.settling import eventually

VLLM_ARGUMENTS = shlex.split(os.environ.get("GPU_VLLM_ARGS", ""))
BLOCK_TOKENS = 128
HIT_TOKENS = 4_096
GPU_TOKENS = MAX_TOKENS + 1_024
LOGPROBS = 20
SAME_KV_SHARE = 0.25
"""Of the distance to another prompt's logprobs: the most that computing KV again may cause."""
DOCTOR_CHECKS = {"store", "restart", "burst", "longest prompt", "logprobs"}

_prompt_numbers = itertools.count()


@pytest.fixture(scope="module")
def logs(tmp_path_factory):
    directory = Path(os.environ.get("GPU_LOGS") or tmp_path_factory.mktemp("logs"))
    directory.mkdir(parents=True, exist_ok=True)
    return directory


@pytest.fixture(scope="module", autouse=True)
def doctors(request, tmp_path_factory, logs):
    """Start the doctor of each selected test, and yield the futures of their reports."""
    tests = (item for item in request.session.items if item.originalname == "test_doctor_passes")
    names = [item.callspec.params["name"] for item in tests]
    if not names:
        yield {}
        return
    reports, cancelled = {}, threading.Event()
    with (
        Deployment(4 << 30, logs / "doctors-up.log") as deployment,
        ThreadPoolExecutor(len(names)) as threads,
    ):
        try:
            for name in names:
                model, log = tmp_path_factory.mktemp(name), logs / f"doctor-{name}.log"
                arguments = [*KINDS[name].arguments(model, 1 << 30), *VLLM_ARGUMENTS]
                try:
                    KINDS[name].save(model)
                except Exception as error:  # noqa: BLE001  # it fails only that model's test
                    reports[name] = error
                    continue
                reports[name] = threads.submit(
                    run_doctor, deployment.endpoint, arguments, log, cancelled
                )
            yield reports
        finally:
            cancelled.set()


@pytest.fixture(scope="module")
def deployment(logs):
    with Deployment(1 << 30, logs / "engine-up.log") as running:
        yield running


@pytest.fixture(scope="module")
def engine(deployment, tmp_path_factory, logs):
    model = KINDS["llama"].save(tmp_path_factory.mktemp("model"))
    arguments = [*KINDS["llama"].arguments(model, GPU_TOKENS * LLAMA_TOKEN_BYTES), *VLLM_ARGUMENTS]
    # So small a model computes a prompt about as fast as it loads one.
    with KvorumEngine(arguments, deployment, logs / "engine.log", break_even=False) as server:
        yield server


def new_prompt():
    """All prompts end in the same tokens, so only their cached part makes their logprobs differ."""
    return prompt(next(_prompt_numbers), HIT_TOKENS // BLOCK_TOKENS, BLOCK_TOKENS)


def save_and_overwrite(engine):
    """Save a new prompt, and then put the KV of others into every page on the GPU.

    Returns the prompt, the logprobs of its hit in the GPU's own cache, and their distance from
    those of another prompt.
    """
    tokens = new_prompt()
    engine.save(tokens, HIT_TOKENS * LLAMA_TOKEN_BYTES)
    own = engine.complete(tokens, 1, logprobs=LOGPROBS)
    assert own.cached_tokens == HIT_TOKENS
    unsaved = {"logprobs": LOGPROBS, "kv_transfer_params": {"max_offload_tokens": 0}}
    for _ in range(math.ceil(GPU_TOKENS / HIT_TOKENS) + 1):
        other = engine.complete(new_prompt(), 1, **unsaved)
    unrelated = distance(own.top_logprobs, other.top_logprobs)
    assert 0.01 < unrelated < math.inf, "this model would hide wrong KV"
    return tokens, own.top_logprobs, unrelated


def check_hit(engine):
    """Return whether a new prompt was loaded whole. Its answer must be right in any case."""
    tokens, expected, unrelated = save_and_overwrite(engine)
    hit = engine.load(tokens, logprobs=LOGPROBS)
    if hit.cached_tokens == HIT_TOKENS:
        assert hit.top_logprobs == expected
        return True
    assert distance(hit.top_logprobs, expected) < SAME_KV_SHARE * unrelated
    return False


def wait_for_hit(engine):
    """An audit, or a lookup that is late on a busy machine, may shorten any one hit."""
    eventually(lambda: check_hit(engine), "a prompt is loaded whole")


def wait_until_in_place(engine, earlier_lines=0):
    def new_lines():
        check_hit(engine)  # an idle engine may not look for its node
        return engine.load_paths()[earlier_lines:]

    eventually(
        new_lines,
        "the engine logs that it loads in place",
        holds=lambda lines: lines and lines[-1].startswith(IN_PLACE),
        poll_s=0.5,
    )


def test_hit_in_overwritten_pages_has_the_logprobs_of_the_gpus_own_hit(engine):
    wait_until_in_place(engine)
    lines = engine.load_paths()
    for _ in range(3):
        wait_for_hit(engine)
    assert engine.load_paths() == lines


def test_requests_are_answered_while_the_node_restarts_and_hits_return_in_place(engine, deployment):
    wait_until_in_place(engine)
    tokens, expected, unrelated = save_and_overwrite(engine)
    earlier_lines = len(engine.load_paths())

    deployment.kill_host_node()

    answer = engine.complete(tokens, 1, logprobs=LOGPROBS)
    assert distance(answer.top_logprobs, expected) < SAME_KV_SHARE * unrelated
    wait_until_in_place(engine, earlier_lines)
    wait_for_hit(engine)


@pytest.mark.parametrize("name", KINDS)
def test_doctor_passes(doctors, name):
    if isinstance(doctors[name], Exception):
        raise doctors[name]
    report = doctors[name].result()
    assert "checks" in report, report
    problems = [one for one in report["checks"] if one["status"] != "ok"]
    text = "\n".join(f"{one['status']} {one['check']}: {one['detail']}" for one in problems)
    assert report["passed"], text
    # The doctor only warns if the model's rounding could hide wrong KV.
    assert not DOCTOR_CHECKS & {one["check"] for one in problems}, text
    assert report["vllm"]["format"] == KINDS[name].stored_format
