"""`kvorum autoscale simulate` from a file to its JSON, text and plot."""

import math

import pytest


@pytest.fixture
def trace(tmp_path):
    path = tmp_path / "load.csv"
    rows = [f"{minute},{100 + 60 * math.sin(minute / 5):.0f}\r\n" for minute in range(90)]
    path.write_text("minute,requests\r\n" + "".join(rows), encoding="utf-8-sig")
    return str(path)


def test_json_compares_the_three_controllers(here, trace):
    flags = ("--trace", trace, "--set", "control.shards_max=40", "--json")
    result = here("autoscale", "simulate", *flags, "--set", "forecast.horizon_s=5m").value
    assert (result["trace"]["hours"], result["trace"]["peak_shards"]) == (1.5, 20)
    ours, hpa, fixed = result["rows"]
    assert [row["controller"] for row in result["rows"]] == ["kvorum", "hpa", "fixed"]
    assert hpa["node_hours"] == pytest.approx(ours["node_hours"], rel=0.02)
    assert hpa["reversals"] > ours["reversals"] == fixed["reversals"] == 0
    assert ours["overload_minutes"] == 0
    errors = {one["model"]: one["error"] for one in result["forecast_errors"]}
    assert errors["persistence"] > 0
    assert errors["seasonal_naive_weekly"] is None


@pytest.mark.slow
def test_text_summary_and_plot_are_written(here, trace, tmp_path):
    called = here("autoscale", "simulate", "--trace", trace, "--plot", str(tmp_path / "load.svg"))
    assert "within 2 % of Kvorum's node-hours" in called.out
    assert "hpa: " in (tmp_path / "load.svg").read_text()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--trace", "missing.csv"), "cannot read missing.csv"),
        (("--column", "tokens"), "no column 'tokens'"),
        (("--plot", "load.gif"), "unsupported plot format"),
        (("--plot", "missing/load.png"), "no such directory"),
    ],
)
def test_invalid_input_is_a_usage_error(here, trace, flags, message):
    called = here("autoscale", "simulate", "--trace", trace, *flags)
    assert (called.code, called.out) == (2, "")
    assert message in called.err
