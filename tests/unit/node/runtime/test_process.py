"""Process setup: malloc tuning and its opt-out, the descriptor limit, and thread scheduling."""

from __future__ import annotations

import os
import platform
import resource
import subprocess
import sys

import pytest

from kvorum.node.runtime import process
from kvorum.node.runtime.process import raise_descriptor_limit
from kvorum.system.memory import malloc

GLIBC = platform.libc_ver()[0] == "glibc"


@pytest.mark.parametrize("switch", [None, "1"])
def test_glibc_malloc_is_tuned_by_default(
    monkeypatch: pytest.MonkeyPatch, switch: str | None
) -> None:
    monkeypatch.delenv(malloc.SWITCH, raising=False)
    if switch is not None:
        monkeypatch.setenv(malloc.SWITCH, switch)
    assert malloc.tune() is GLIBC
    assert process.tune_malloc() is GLIBC


def test_environment_variable_disables_malloc_tuning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_MALLOC_TUNING", "0")
    assert not malloc.set_option(-1, 128 << 20)
    assert not malloc.tune()
    assert not process.tune_malloc()
    assert process.malloc_environment() == {}


def test_malloc_environment_returns_freed_large_allocations_to_the_system(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: with the tuned environment, freeing a large allocation leaves no hole in the heap.

    Method: one allocation makes glibc's default serve large ones from the heap. Then large
    allocations are freed, each followed by a small one that stays.
    """
    monkeypatch.delenv(malloc.SWITCH, raising=False)
    environment = process.malloc_environment()
    assert set(environment) >= {"MALLOC_ARENA_MAX", "MALLOC_MMAP_THRESHOLD_"}
    if not GLIBC:
        return
    program = (
        "import psutil\n"
        "def resident(): return psutil.Process().memory_info().rss\n"
        "bytearray(16 << 20)\n"
        "before = resident()\n"
        "kept = [(bytearray(b'1') * (1 << 20), bytearray(b'1') * 4096) for _ in range(64)]\n"
        "kept = [small for _, small in kept]\n"
        "print(resident() - before)"
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, **more},
            stdout=subprocess.PIPE,
            check=True,
        ).stdout
        for more in ({}, environment)
    ]
    plain, tuned = map(int, outputs)
    assert tuned < plain / 4


def test_the_soft_limit_on_descriptors_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1_000, hard), hard))
    try:
        raise_descriptor_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == min(hard, 1 << 20)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
