"""A pytest plug-in that fails a test which leaves a socket, file, thread or process behind.

An unclosed object warns when it is collected, which would otherwise happen during a later test.
What a module's or package's fixture leaks fails the last test that runs with that fixture.
"""

import contextlib
import gc
import os
import sys
import threading

import psutil
import pytest

THREAD_EXIT_S = 5.0
"""Time for a thread that was told to stop to do so."""
LASTING_PROCESSES = ("multiprocessing.resource_tracker", "fork_server.py")


def running():
    """Return the threads and child processes of this process."""
    found = set(threading.enumerate())
    for pid in filter(is_child, psutil.pids()):
        with contextlib.suppress(psutil.NoSuchProcess):
            found.add(psutil.Process(pid))
    return found


def is_child(pid):
    """This is much cheaper than reading a process's parent."""
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except OSError:
        return False
    return True


def belongs_to_a_library(thread):
    """Libraries such as gRPC and tqdm start threads that last as long as the process."""
    if isinstance(thread, threading._DummyThread) or "_poll_wrapper" in thread.name:
        return True
    code = getattr(thread, "_target", None) or type(thread)
    module = sys.modules.get(getattr(code, "__module__", None) or "")
    path = getattr(module, "__file__", None) or ""
    return "site-packages" in path and not module.__name__.startswith("kvorum.")


def describe(resource):
    """Describe a thread or process; None if it has ended or is meant to outlive tests."""
    if isinstance(resource, threading.Thread):
        if belongs_to_a_library(resource):
            return None
        resource.join(THREAD_EXIT_S)
        return f"thread {resource.name}" if resource.is_alive() else None
    with contextlib.suppress(psutil.NoSuchProcess):
        command = " ".join(resource.cmdline()).strip()
        if command and not any(name in command for name in LASTING_PROCESSES):
            return f"process {resource.pid}: {command}"
    return None


def collect_garbage(generation):
    """Return the errors and warnings of the finalizers that a collection runs."""
    messages, hook = [], sys.unraisablehook
    sys.unraisablehook = lambda raised: messages.append(repr(raised.exc_value))
    try:
        gc.collect(generation)
    finally:
        sys.unraisablehook = hook
    return messages


def old_collections():
    return sum(generation["collections"] for generation in gc.get_stats()[1:])


class LeakCheck:
    def __init__(self):
        self._shared = set()
        self._before_shared = self._before = set()
        self._after = None  # the previous test's last listing, which saves the next one's first
        self._collections = 0

    def pytest_collection(self):
        gc.disable()  # imports create little garbage, and many objects to scan again and again

    def pytest_collection_finish(self):
        gc.enable()
        # Pauses for garbage collection trigger timeouts, so exempt the collected tests. Objects
        # then reach the oldest generation only at the end of a test, unless it allocates millions.
        gc.collect()
        gc.freeze()
        gc.set_threshold(gc.get_threshold()[0], 1_000)

    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope != "function" and fixturedef.baseid:  # not one of pytest's own
            self._shared.add(fixturedef)

    def pytest_fixture_post_finalizer(self, fixturedef):
        self._shared.discard(fixturedef)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        self._before, self._collections = self._after or running(), old_collections()
        self._after = None
        if not self._shared:
            self._before_shared = self._before

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item):
        shared = len(self._shared)
        yield
        item.funcargs.clear()
        is_young = shared == len(self._shared) and self._collections == old_collections()
        leaks = collect_garbage(1 if is_young else 2)  # a full collection takes up to a second
        if not any(fixture.argname in item.fixturenames for fixture in self._shared):
            before = self._before if self._shared else self._before_shared
            self._after = running()
            leaks += filter(None, map(describe, self._after - before))
        if leaks:
            pytest.fail("\n".join(["leaked:", *leaks]), pytrace=False)
