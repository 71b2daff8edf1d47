"""Goal: a worker that fails, dies or hangs becomes an error of the demo, in time.

Method: real processes whose work is replaced by something that goes wrong.
"""

from __future__ import annotations

import os
import signal
import time
from multiprocessing.connection import Connection

import pytest

from kvorum.tools.demo import workers
from kvorum.tools.demo.workers import Worker, WorkerSpec
from kvorum.tools.errors import CommandError

WAIT_S = 60.0


def spec(name: str) -> WorkerSpec:
    return WorkerSpec(
        name=name,
        zone="a",
        endpoints=("127.0.0.1:1",),
        model="/nowhere",
        block_tokens=16,
        max_new_tokens=1,
        lookup_budget_s=0.01,
    )


def die(_pipe: Connection, _: WorkerSpec) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def hang(pipe: Connection, _: WorkerSpec) -> None:
    pipe.send(0.0)
    time.sleep(WAIT_S)


def send_unexpected(pipe: Connection, _: WorkerSpec) -> None:
    pipe.send("hello")


def echo(pipe: Connection, _: WorkerSpec) -> None:
    """Echo requests until the pipe closes, like a healthy worker."""
    pipe.send(0.5)
    try:
        while True:
            request = pipe.recv()
            pipe.send(request.keywords["zones"])
    except EOFError:
        return


@pytest.mark.slow
def test_a_model_that_cannot_be_loaded_is_reported_with_its_trace(
    caplog: pytest.LogCaptureFixture,
) -> None:
    pytest.importorskip("torch")
    pytest.importorskip("transformers")
    with Worker(spec("worker-x")) as worker, pytest.raises(CommandError) as caught:
        worker.started(WAIT_S)
    assert "worker-x failed" in caught.value.message
    assert "Traceback" in caplog.text


@pytest.mark.slow
@pytest.mark.smoke
def test_a_worker_that_dies_is_reported_with_its_status(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", die)
    with Worker(spec("worker-x")) as worker, pytest.raises(CommandError, match="status -9"):
        worker.started(WAIT_S)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_request_to_a_dead_worker_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", die)
    with Worker(spec("worker-x")) as worker:
        with pytest.raises(CommandError):
            worker.started(WAIT_S)
        with pytest.raises(CommandError, match="worker-x exited"):
            worker.ask("?", plain_first=True, timeout_s=WAIT_S)


@pytest.mark.slow
def test_hung_worker_times_out_and_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", hang)
    monkeypatch.setattr(workers, "_STOP_S", 0.1)
    with Worker(spec("worker-x")) as worker:
        worker.started(WAIT_S)
        with pytest.raises(CommandError, match="did not respond") as caught:
            worker.ask("?", plain_first=True, timeout_s=0.1)
        process = worker._process
    assert caught.value.limit == "0.1 s"
    process.join(WAIT_S)
    assert process.exitcode == -signal.SIGKILL


@pytest.mark.slow
def test_reply_of_an_unexpected_type_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", send_unexpected)
    with Worker(spec("worker-x")) as worker, pytest.raises(CommandError, match="'hello'"):
        worker.started(WAIT_S)


@pytest.mark.slow
def test_worker_is_killed_when_the_demo_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", echo)
    worker = Worker(spec("worker-x"))
    worker.started(WAIT_S)
    with pytest.raises(ZeroDivisionError), worker:
        raise ZeroDivisionError
    assert worker._process.exitcode == -signal.SIGKILL


@pytest.mark.slow
def test_a_worker_ends_when_its_pipe_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "worker_main", echo)
    with Worker(spec("worker-x")) as worker:
        assert worker.started(WAIT_S) == 0.5
        assert worker.await_replicas("?", 2, 1.0) == 2
        process = worker._process
    assert process.exitcode == 0
