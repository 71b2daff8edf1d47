"""The registry rejects a missing, broken, slow or incorrect engine with a typed reason.

Method: entry points of a module made for each test, found as installed ones are.
"""

from __future__ import annotations

import logging
import sys
import time
import types
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum.offload import registry
from kvorum.offload.protocol import Algorithm, Capabilities
from kvorum.offload.registry import Refusal, RefusalReason, StartedEngine
from tests.unit.offload import engines

Install = Callable[..., None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Installs a distribution with one entry point."""
    monkeypatch.syspath_prepend(tmp_path)

    def add(name: str, factory: object, distribution: str = "vendor") -> None:
        module = types.ModuleType(f"{distribution}_module")
        module.__dict__["make"] = factory
        monkeypatch.setitem(sys.modules, module.__name__, module)
        folder = tmp_path / f"{distribution}-1.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: {distribution}\nVersion: 1\n"
        )
        (folder / "entry_points.txt").write_text(
            f"[kvorum.offload]\n{name} = {module.__name__}:make\n"
        )

    return add


def refused(name: str, *required: Algorithm, start_s: float = 30.0) -> Refusal:
    found = registry.start(name, required, start_s)
    assert isinstance(found, Refusal)
    assert len(found.detail) <= 300
    return found


def test_a_plugin_is_found_tested_and_started(install: Install) -> None:
    install("vendor", engines.Stub)
    assert {"isal", "software", "vendor"} <= set(registry.names())
    found = registry.start("vendor", {Algorithm.CRC32C}, 30.0)
    assert isinstance(found, StartedEngine)
    assert found.capabilities.name == "stub"
    found.engine.close()
    found.thread.close()


def test_unknown_name_is_rejected_as_not_found() -> None:
    assert refused("nobody").reason is RefusalReason.NOT_FOUND


def test_duplicate_or_built_in_name_is_rejected_as_ambiguous(install: Install) -> None:
    install("vendor", engines.Stub)
    install("vendor", engines.Stub, "other")
    assert refused("vendor").reason is RefusalReason.AMBIGUOUS
    install("software", engines.Stub, "third")
    assert refused("software").reason is RefusalReason.AMBIGUOUS


def test_factory_that_raises_is_rejected_as_load_failed(install: Install) -> None:
    install("vendor", lambda: 1 // 0)
    refusal = refused("vendor")
    assert (refusal.reason, refusal.detail[:17]) == (RefusalReason.LOAD_FAILED, "ZeroDivisionError")


def test_object_that_is_not_an_engine_is_rejected(install: Install) -> None:
    install("vendor", object)
    assert refused("vendor").reason is RefusalReason.NOT_AN_ENGINE


def with_capabilities(capabilities: Any) -> type[engines.Stub]:
    return type("Other", (engines.Stub,), {"capabilities": capabilities})


def test_engine_with_invalid_capabilities_is_rejected(install: Install) -> None:
    install("vendor", with_capabilities({"name": "vendor"}))
    assert refused("vendor").reason is RefusalReason.NOT_AN_ENGINE


def test_engine_for_another_interface_version_is_rejected(install: Install) -> None:
    install("vendor", with_capabilities(replace(engines.Stub().capabilities, interface_version=2)))
    assert refused("vendor").reason is RefusalReason.INTERFACE_VERSION


def test_engine_without_a_required_algorithm_is_rejected(install: Install) -> None:
    only_crc = Capabilities(name="v", version="1", algorithms=frozenset({Algorithm.CRC32C}))
    install("vendor", with_capabilities(only_crc))
    refusal = refused("vendor", Algorithm.ZSTD, Algorithm.CRC32C)
    assert (refusal.reason, refusal.detail) == (RefusalReason.MISSING_ALGORITHMS, "zstd")


@pytest.mark.parametrize(
    "faulty",
    [
        engines.WrongResults,
        engines.Failing,
        engines.RejectingValidData,
        engines.AcceptingMalformedData,
    ],
)
def test_faulty_engine_fails_its_self_test(
    install: Install, faulty: type[engines.Stub], caplog: pytest.LogCaptureFixture
) -> None:
    install("vendor", faulty)
    with caplog.at_level(logging.WARNING):
        refusal = refused("vendor")
    assert refusal.reason is RefusalReason.SELF_TEST_FAILED
    assert "offload engine rejected: engine=vendor reason=self_test_failed" in caplog.text


@pytest.mark.slow
@pytest.mark.smoke
def test_engine_that_starts_too_slowly_is_rejected(install: Install) -> None:
    install("vendor", lambda: time.sleep(1.0))
    assert refused("vendor", start_s=0.05).reason is RefusalReason.TOO_SLOW
