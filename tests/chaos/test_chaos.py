"""A short chaos run: each kind of fault once, with no data lost or corrupted."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.chaos.run import run


def missing() -> str:
    """Return the prerequisites for chaos tests that this machine lacks."""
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
@pytest.mark.release
async def test_no_acknowledged_write_is_lost_under_any_fault(tmp_path: Path) -> None:
    outcome = await run(tmp_path, duration_s=60.0, seed=20_261_201)
    found = outcome.as_json()
    summary = {name: value for name, value in found.items() if name not in ("histories", "done")}
    assert outcome.ok, summary
    assert set(outcome.nemesis.faults) == set(outcome.nemesis.kinds)
    assert len(outcome.nemesis.recovery_ms) == outcome.nemesis.faults["leader_kill"]
    assert {"get value", "put", "get block", "store block"} <= found["done"].keys()
    logs = [path.read_text(encoding="utf-8") for path in tmp_path.glob("kvorum-*.log")]
    assert len(logs) == 3
    assert not any("Traceback" in log for log in logs)


@needs_root
@pytest.mark.slow
@pytest.mark.alone
async def test_a_kill_of_all_members_without_drives_loses_no_pin(tmp_path: Path) -> None:
    outcome = await run(tmp_path, duration_s=15.0, seed=20_261_201, kinds=["cluster_kill"])
    assert outcome.ok, json.dumps(outcome.as_json())
    assert outcome.pins[0].checked


@needs_root
@pytest.mark.slow
@pytest.mark.alone
async def test_full_disks_refuse_no_unpin_and_lose_no_pin(tmp_path: Path) -> None:
    outcome = await run(tmp_path, duration_s=15.0, seed=20_261_201, kinds=["all_disks_full"])
    assert outcome.ok, json.dumps(outcome.as_json())
    assert outcome.pins[0].freed
    assert outcome.pins[0].checked


@needs_root
@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1_200)
@pytest.mark.release
async def test_no_host_serves_a_removed_block_under_any_fault(tmp_path: Path) -> None:
    outcome = await run(tmp_path, duration_s=60.0, seed=20_261_201, hosts=3)
    assert outcome.ok, json.dumps(outcome.as_json())  # pytest would shorten the dictionary
    assert set(outcome.nemesis.faults) == set(outcome.nemesis.kinds)
    logs = [path.read_text(encoding="utf-8") for path in tmp_path.glob("host-*.log")]
    assert len(logs) == 3
    assert not any("Traceback" in log for log in logs)
