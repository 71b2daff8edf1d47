"""`kvorum plan` from its flags to its outputs."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from kvorum.cli.main import run

ROOT = Path(__file__).parents[4]
LLAMA = str(ROOT / "examples/models/llama-3-8b.json")
# One prompt is 1 GiB and takes one GPU second, and every reuse hits.
ROUND = shlex.split(
    "--prefill-rate 8192 --gpu-price 3 --requests-per-s 1 --reuse 50% --reuse-after 0.1s "
    "--engine-cache 0 --same-zone 0.8 --link-rate 4GiB/s --node-price 0.1 --memory-price 0"
)


@pytest.fixture
def plan(capsys):
    def call(*flags, model=LLAMA):
        assert run(["plan", model, *flags, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return call


def test_llama_8b_on_an_h100_breaks_even_at_4_gb_per_s(plan):
    found = plan()
    assert found["kv_bytes_per_token"] == 128 << 10
    assert found["break_even_bytes_per_s"] == pytest.approx(4e9, rel=0.02)
    assert (found["pays"], found["placement"]) == (False, "local")
    assert found["verdict"].startswith("Kvorum does not pay")


def test_figures_equal_a_calculation_by_hand(plan):
    found = plan(*ROUND)
    spread, local = found["placements"]
    crossed = (4 / 3 + 1 / 3) * 0.5 * 2**30
    expected = {
        "shards": 1,
        "hit_ratio": 0.5,
        "ttft_s": 0.5 + 0.5 / 4,
        "saving": 730 * 0.5 * 3,
        "node_cost": 730 * 0.3,
        "transfer_cost": 730 * 3_600 * crossed / 1e9 * 0.02,
    }
    assert {key: spread[key] for key in expected} == pytest.approx(expected, rel=1e-3)
    assert local["net"] == pytest.approx(730 * (0.9 * 0.4 * 3 - 0.3), rel=1e-3)
    assert (found["prefill_gpus_without"], found["prefill_gpus"]) == pytest.approx(
        (1, 0.6), rel=1e-3
    )
    assert found["pays"]
    assert found["helm_values"]["node"]["settings"] == {"cross_zone_price": 0.02}


def test_shard_count_covers_the_traffic(plan):
    _, local = plan(*ROUND, "--requests-per-s", "20")["placements"]
    assert local["shards"] == 12  # 21.5 GB/s, at 65 % of 3 GB/s per shard


def test_hits_of_the_engines_own_cache_save_nothing(plan):
    found = plan(*ROUND, "--engine-cache", "1TB")
    assert [option["saving"] for option in found["placements"]] == pytest.approx([0, 0], abs=1e-6)


def test_slow_link_saves_nothing_unless_fetches_are_forced(plan):
    flags = (*ROUND, "--link-rate", "512MiB/s")
    skipped, forced = plan(*flags), plan(*flags, "--break-even", "false")
    assert (skipped["pays"], skipped["placements"][1]["saving"]) == (False, 0)
    assert "below the break-even" in skipped["verdict"]
    assert forced["pays"]
    assert "TTFT rises by 40%" in forced["verdict"]


def test_no_helm_values_are_printed_for_a_cluster_that_restores_nothing(capsys):
    assert run(["plan", LLAMA, *ROUND, "--link-rate", "512MiB/s"]) == 0
    assert "Helm values" not in capsys.readouterr().out


def test_log_replaces_the_rates(plan, tmp_path):
    log = tmp_path / "requests.jsonl"
    prompts = [json.dumps({"prompt": [n % 2] * 1_024}) for n in range(8)]
    log.write_text("\n".join([*prompts, "not JSON"]))
    found = plan("--log", str(log), "--engine-cache", "0", "--cross-zone-price", "$0/GB")
    assert (found["assumptions"]["prompt_tokens"], found["bad_line_count"]) == (1_024, 1)
    assert [option["hit_ratio"] for option in found["placements"]] == pytest.approx([0.75, 0.75])


def test_printed_assumptions_and_values_reproduce_the_plan(plan, capsys):
    expected = plan(*ROUND)
    assert run(["plan", LLAMA, *ROUND]) == 0
    *_, values, _, assumptions = capsys.readouterr().out.split("\n\n")
    assert yaml.safe_load(values.partition("\n")[2]) == expected["helm_values"]
    flags = assumptions.split()[1:]
    assert len(flags) == sum(value is not None for value in expected["assumptions"].values())
    assert plan(*flags)["placements"][1]["net"] == pytest.approx(expected["placements"][1]["net"])


def test_the_guide_shows_the_current_output(capsys, monkeypatch):
    guide = (ROOT / "docs/guides/sizing.md").read_text()
    line, _, shown = guide.partition("```console\n$ kvorum ")[2].partition("```")[0].partition("\n")
    monkeypatch.chdir(ROOT)
    assert run(shlex.split(line)) == 0
    assert capsys.readouterr().out == shown


@pytest.mark.parametrize(
    "flags",
    [
        ["--reuse", "70"],
        ["--reuse", "nan"],
        ["--kv-bits", "12"],
        ["--link-rate", "200"],
        ["--node-rate", "nan"],
        ["--node-memory", "100Mi"],
        ["--gpu-price", "2/GB"],
        ["--kv-bytes-per-token", "0"],
        ["--log", "requests.jsonl", "--reuse", "1%"],
    ],
)
def test_invalid_flags_are_named(flags, capsys):
    assert run(["plan", LLAMA, *flags, "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["field"] == flags[-2]


def test_weights_must_fit_in_the_gpus(capsys):
    assert run(["plan", LLAMA.replace("8b", "70b"), "--gpus", "1"]) == 2
    assert "about 141 GB" in capsys.readouterr().err


@pytest.mark.slow
def test_plot_flag_writes_an_svg(plan, tmp_path):
    plan("--plot", str(tmp_path / "plan.svg"))
    assert "local placement" in (tmp_path / "plan.svg").read_text()
