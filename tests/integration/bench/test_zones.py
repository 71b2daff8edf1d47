"""The replay of a trace with each placement."""

import json

import numpy as np
import pytest

from bench.zones import main

pytestmark = [pytest.mark.slow, pytest.mark.release]


def test_placement_rows_report_hit_ratio_and_cross_zone_traffic(tmp_path, capsys):
    """Each of 200 sessions sends one prompt of one block four times, and memory is ample."""
    sessions, path = np.arange(800) % 200, tmp_path / "sessions.npz"
    np.savez(
        path,
        meta=np.frombuffer(b'{"block_size": 512}', np.uint8),
        node_parent_delta=np.arange(200) + 1,
        leaf=sessions,
        session=sessions,
        ts_ms=np.arange(800) * 100,
        input_len=np.full(800, 512),
    )
    main(["--trace", str(path), "--memory", "8", "--json"])
    rows = {(r["placement"], r["routing"]): r for r in json.loads(capsys.readouterr().out)["rows"]}
    spread, local = rows["spread", "sticky"], rows["local", "sticky"]
    assert spread["token_hit_ratio"] == local["token_hit_ratio"] == 0.75
    assert spread["cross_zone_per_restored"] == pytest.approx((4 / 3 + 3 / 3) / 3, rel=0.1)
    assert local["cross_zone_per_restored"] == 0
    assert spread["hit_ratio_after_zone_loss"] == 1
    assert local["hit_ratio_after_zone_loss"] == pytest.approx(2 / 3, abs=0.15)
    assert rows["local", "random"]["token_hit_ratio"] == pytest.approx(0.4, abs=0.05)
