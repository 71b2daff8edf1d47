"""Chaos in its short form: every kind of fault once, and nothing is lost or wrong."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.chaos.run import run


def missing() -> str:
    """Return what this machine does not let chaos do; nothing if it lets it do everything."""
    if os.geteuid() != 0:
        return "only root may make hosts and mount disks"
    for words in (["ip", "netns", "list"], ["cc", "--version"], ["unshare", "-nm", "true"]):
        try:
            subprocess.run(words, check=True, capture_output=True, timeout=20)
        except (OSError, subprocess.SubprocessError) as error:
            return f"{' '.join(words)}: {error}"
    return ""


needs_root = pytest.mark.skipif(bool(why := missing()), reason=why or "nothing is missing")


@needs_root
@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(900)
async def test_nothing_acknowledged_is_lost_whatever_breaks(tmp_path: Path) -> None:
    outcome = await run(tmp_path, duration_s=60.0, seed=20_261_201)
    found = outcome.as_json()
    told = {name: value for name, value in found.items() if name not in ("histories", "done")}
    assert outcome.ok, told
    assert set(outcome.nemesis.faults) == set(outcome.nemesis.kinds)
    assert len(outcome.nemesis.recovery_ms) == outcome.nemesis.faults["leader_kill"]
    assert {"get value", "put", "get block", "store block"} <= found["done"].keys()
    logs = [path.read_text(encoding="utf-8") for path in tmp_path.glob("kvorum-*.log")]
    assert len(logs) == 3
    assert not any("Traceback" in log for log in logs)
