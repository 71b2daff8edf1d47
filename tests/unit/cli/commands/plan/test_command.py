"""`kvorum plan` from its flags to its outputs."""

import json
import math
import random
import re
import shlex
from pathlib import Path

import pytest
import yaml

from kvorum.cli.main import run
from kvorum.tools.plan import assumptions, comparison, on_hosts
from kvorum.tools.plan.rates import Cost, Route, RouteCosts, costs_of

MODELS = Path(__file__).parents[5] / "examples/models"
LLAMA = str(MODELS / "llama-3-8b.json")
LLAMA_70B = str(MODELS / "llama-3-70b.json")
DEEPSEEK = str(MODELS / "deepseek-v3.json")
UNKNOWN = str(Path(__file__).with_name("unknown-model.json"))
# One prompt is 1 GiB and takes one GPU second, every reuse hits, and only own nodes can cache.
ROUND = shlex.split(
    f"{shlex.quote(UNKNOWN)} --kv-bytes-per-token 128Ki "
    "--prefill-rate 8192 --gpu-price 3 --requests-per-s 1 --reuse 50% --reuse-after 0.1s "
    "--engine-cache 0 --host-memory 0 --same-zone 0.8 --link-rate 4GiB/s --node-rate 1TB/s "
    "--node-price 0.1 --memory-price 0 --cpu-price 0 --block-tokens 1 --engines 24"
)
# Three hosts with spare memory.
HOSTS = (*ROUND, "--host-memory", "512GiB")
# Reuse comes far too late for memory.
LATE = (*HOSTS, "--reuse-after", "1d", "--disk-price", "0", "--disk-writes-per-day", "100")
GIB = 2**30
# Round figures in ms per GB for the engine, the nodes and their loops.
DIRECT_COSTS = RouteCosts(
    store=Cost(100, 250, 100),
    local_load=Cost(250, 20, 10),
    disk_load=Cost(250, 200, 50),
    remote_load=Cost(250, 2_000, 200),
    flows=16,
)


@pytest.fixture(autouse=True)
def costs(monkeypatch):
    """Replace the measured costs, so that a new measurement changes no expected value."""
    table = dict.fromkeys(Route, DIRECT_COSTS)
    for module in (assumptions, on_hosts):
        monkeypatch.setattr(module, "costs_of", table.__getitem__)
    return table


@pytest.fixture
def all_variations():
    """Request this to have a plan search all of its assumptions for the deciding one."""


@pytest.fixture(autouse=True)
def one_variation(request, monkeypatch):
    """That search takes most of a plan's time, and changes none of its figures."""
    if "all_variations" not in request.fixturenames:
        monkeypatch.setattr(comparison, "_changes", lambda *_: [("gpu_price", 1.0)])


@pytest.fixture
def plan(capsys):
    def call(*flags, model=LLAMA):
        has_model = flags and not flags[0].startswith("-")
        status = run(["plan", *([] if has_model else [model]), *flags, "--json"])
        result = json.loads(capsys.readouterr().out)
        assert status == 0, result
        return result

    return call


@pytest.fixture
def config(tmp_path):
    def write(base=LLAMA_70B, **changes):
        path = tmp_path / "config.json"
        path.write_text(json.dumps((json.loads(Path(base).read_text()) if base else {}) | changes))
        return str(path)

    return write


def choice(result, name):
    return next(one for one in result["choices"] if one["choice"] == name)


def close_to(expected):
    return pytest.approx(expected, rel=1e-3)


@pytest.mark.usefixtures("all_variations")
def test_llama_8b_on_an_h100_breaks_even_at_4_gb_per_s(plan):
    found = plan()
    assert found["kv_bytes_per_token"] == 128 << 10
    assert found["break_even_bytes_per_s"] == pytest.approx(4e9, rel=0.02)
    assert (found["pays"], found["recommended"]) == (False, "offload")
    assert found["verdict"].startswith("Kvorum does not pay. Use a sticky router")


def test_own_nodes_equal_a_calculation_by_hand(plan):
    found = plan(*ROUND)
    spread, local = found["placements"]
    crossed = (4 / 3 + 1 / 3) * 0.5 * GIB
    expected = {
        "shards": 1,
        "hit_ratio": 0.5,
        "ttft_s": 0.5 + 0.5 / 4,
        "saving": 730 * 0.5 * 3,
        "node_cost": 730 * 0.3,
        "transfer_cost": 730 * 3_600 * crossed / 1e9 * 0.02,
    }
    assert {key: spread[key] for key in expected} == close_to(expected)
    assert local["net"] == close_to(730 * (0.9 * 0.4 * 3 - 0.3))
    assert (found["prefill_gpus_without"], found["prefill_gpus"]) == close_to((1, 0.6))
    assert (found["pays"], found["recommended"]) == (True, "own_nodes")
    assert found["helm_values"]["node"]["settings"] == {"cross_zone_price": 0.02}


def test_gpu_hosts_add_the_reuse_that_the_router_misses(plan):
    found = plan(*HOSTS, "--sticky", "70%")
    # A random one of 24 engines is the last one, or with 1/81 one of an earlier use.
    scattered = 0.5 * (1 + 23 / 81) / 24
    assert choice(found, "offload")["hit_ratio"] == close_to(0.7 * 0.5 + 0.3 * scattered)
    hosts = choice(found, "gpu_hosts")
    assert (hosts["shards"], hosts["hit_ratio"], hosts["net"]) == close_to((1, 0.5, 730 * 1.5))
    assert found["recommended"] == "gpu_hosts"
    assert hosts["remote_hit_ratio"] == close_to(0.3 * 0.5 * (1 - (1 + 2 / 11) / 3))


def test_offload_is_recommended_over_a_cluster_that_saves_no_more(plan):
    found = plan(*HOSTS, "--sticky", "100%", "--same-zone", "100%")
    assert all(one["net"] > 0 for one in found["choices"])
    assert (found["pays"], found["recommended"]) == (False, "offload")


def test_a_tiny_gain_is_no_reason_for_a_cluster(plan):
    found = plan(*HOSTS, "--sticky", "99%", "--same-zone", "100%")
    assert choice(found, "gpu_hosts")["net"] > choice(found, "offload")["net"]
    assert found["recommended"] == "offload"
    assert "too little gain" in found["verdict"]


def test_pods_leave_the_host_memory_that_no_arena_can_use(plan):
    hosts = choice(plan(*HOSTS, "--host-memory", "2TB"), "gpu_hosts")
    assert hosts["arena_bytes"] == 3 << 40
    assert hosts["pod_memory_bytes"] < 1_126 * GIB


def test_a_prefix_saves_less_than_its_share_of_the_time(plan):
    """At 128k tokens, attention is 71 % of Llama 3 8B's work, of which a first half has 1/4."""
    flags = ("--prompt-tokens", "128k", "--reuse", "50%", "--reuse-after", "0.01s")
    found = plan(*flags, "--engines", "1", "--engine-cache", "1PiB")
    left = found["ttft_without_s"] / found["prefill_s"]
    assert left == pytest.approx(1 - 0.29 / 2 - 0.71 / 4, abs=0.01)


def test_offload_has_a_sticky_router_even_if_routing_is_random_today(plan):
    flags = (*HOSTS, "--engine-cache", "1TB", "--same-zone", "33%")
    found = plan(*flags)
    assert found["engine_hit_ratio"] == close_to(1 / 25)
    assert choice(found, "offload")["hit_ratio"] == pytest.approx(0.85 * 0.5 - 1 / 25, abs=0.005)


def test_engines_on_one_host_share_its_node(plan):
    hosts = choice(plan(*HOSTS, "--engines", "8", "--sticky", "0"), "gpu_hosts")
    assert (hosts["hit_ratio"], hosts["remote_hit_ratio"]) == close_to((0.5, 0))


def test_overloaded_hosts_are_not_recommended_and_name_the_rate_that_they_need(plan):
    found = plan(*HOSTS, "--node-rate", "0.1GB/s")
    assert choice(found, "gpu_hosts")["overloaded"]
    assert found["recommended"] == "offload"
    assert "0.1GB/s between hosts" in found["verdict"]
    factor = float(re.search(r"needs (\S+) times", found["obstacles"][0])[1])
    assert plan(*HOSTS, "--node-rate", f"{100 * factor:.0f}MB/s")["recommended"] == "gpu_hosts"


def test_cpus_set_the_rates_and_are_charged(plan):
    small, large = (plan("--host-cpus", cpus, "--node-cpus", cpus) for cpus in ("1", "2"))
    for name in ("local_rate", "remote_rate", "node_rate", "node_price"):
        assert large["assumptions"][name] == close_to(2 * small["assumptions"][name])
    added = choice(large, "gpu_hosts")["node_cost"] - choice(small, "gpu_hosts")["node_cost"]
    assert added == close_to(730 * 0.1 * small["hosts"])


@pytest.mark.parametrize(
    ("flags", "route"),
    [
        ((LLAMA_70B,), "direct"),
        ((DEEPSEEK, "--gpu", "h200"), "direct_latent"),
        ((DEEPSEEK, "--gpu", "h200", "--tensor-parallel", "1"), "direct"),
        ((LLAMA, "--block-tokens", "4k"), "direct"),
        ((LLAMA, "--state-size", "1MiB"), "direct"),
    ],
)
def test_the_route_selects_the_costs(plan, costs, flags, route):
    costs[route] = DIRECT_COSTS._replace(store=Cost(100, 1_000, 100))
    found = plan(*flags, "--host-cpus", "2")
    assert (found["route"], found["assumptions"]["local_rate"]) == (route, 2e9)


@pytest.mark.parametrize("route", Route)
def test_every_route_has_measured_costs(route):
    *operations, flows = costs_of(route)
    assert min(flows, *(ms for cost in operations for ms in cost)) > 0


def test_the_event_loop_limits_a_node_with_many_cpus(plan):
    busy = ("--requests-per-s", "100", "--engines", "8")
    few, many = (plan(*busy, "--host-cpus", cpus) for cpus in ("1", "64"))
    assert [many["assumptions"][name] for name in ("local_rate", "remote_rate")] == [10e9, 10e9]
    assert "event loop" in many["obstacles"][0]
    assert "see --host-cpus" in few["obstacles"][0]


def test_the_load_of_host_nodes_equals_a_calculation_by_hand(plan):
    flags = ("--host-cpus", "2", "--local-rate", "4GB/s", "--remote-rate", "1GB/s")
    hosts = choice(plan(*HOSTS, *flags, "--sticky", "70%"), "gpu_hosts")
    # The local rate is half of the measured one, so loads have half of their 100 GB/s.
    seconds = 0.5 * GIB / 4e9 + 0.5 * GIB / 50e9 + 2 * hosts["remote_hit_ratio"] * GIB / 1e9
    assert hosts["load"] == close_to(seconds / 3)


def test_the_flows_limit_a_remote_hit(plan, costs):
    costs[Route.DIRECT] = DIRECT_COSTS._replace(flows=2)
    flags = ("--host-cpus", "8", "--remote-rate", "8GB/s", "--link-rate", "1TB/s", "--sticky", "0")
    hosts = choice(plan(*HOSTS, *flags), "gpu_hosts")
    remote_share = hosts["remote_hit_ratio"] / hosts["hit_ratio"]
    assert remote_share > 0.5
    assert hosts["fetch_bytes_per_s"] == close_to(1 / (1 / 4e9 + remote_share / 2e9))


@pytest.mark.parametrize("state_size", ["0", "1"], ids=["blocks", "rows"])
def test_an_engine_loads_with_a_cpu_for_each_gpu(plan, state_size):
    flags = ("--gpus", "8", "--engines", "1", "--link-rate", "1TB/s", "--state-size", state_size)
    hosts = choice(plan(*HOSTS, *flags), "gpu_hosts")
    assert hosts["fetch_bytes_per_s"] == close_to(8 * 4e9)


def test_offload_gets_the_same_disks_at_the_same_price(plan):
    flags = ("--host-disk", "1PiB", "--disk-price", "1e-7", "--sticky", "1")
    free, hosts, _ = plan(*LATE, *flags)["choices"]
    for key in ("hit_ratio", "disk_bytes", "disk_cost"):
        assert free[key] == close_to(hosts[key]) != 0


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("sticky", "pays"), [("94%", True), ("97%", False)])
@pytest.mark.usefixtures("all_variations")
def test_the_assumption_in_the_verdict_reverses_it(plan, sticky, pays):
    flags = (*HOSTS, "--same-zone", "1", "--sticky", sticky)
    found = plan(*flags)
    assert (found["pays"], found["decided_by"]["reverses"]) == (pays, True)
    change = re.search(r"assumption is (\S+)=\S+: at (\S+),", found["verdict"]).groups()
    assert plan(*flags, *change)["pays"] != pays


@pytest.mark.parametrize(
    ("scaling", "warns"),
    [
        (None, True),
        ({"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8_192}, False),
        ({"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 2_048}, True),
        ({"factor": "many"}, True),
    ],
)
def test_prompts_beyond_the_context_get_a_warning(plan, config, scaling, warns):
    model = config(max_position_embeddings=8_192, rope_scaling=scaling)
    warnings = plan("--prompt-tokens", "16k", model=model)["warnings"]
    assert any("allows 8,192" in warning for warning in warnings) == warns


def test_links_must_carry_the_stores(plan):
    found = plan(*ROUND, "--engines", "1", "--link-rate", "512MiB/s")
    assert choice(found, "own_nodes")["link_load"] == close_to(0.6 / 0.5)
    assert not found["pays"]
    assert "links" in found["obstacles"][-1]


@pytest.mark.usefixtures("all_variations")
def test_prices_of_zero_are_accepted(plan):
    found = plan(*ROUND, "--node-price", "0", "--cross-zone-price", "0")
    own = choice(found, "own_nodes")
    assert (own["shards"], own["net"]) == close_to((1, 730 * 1.5))


def test_shard_count_covers_the_traffic(plan):
    _, local = plan(*ROUND, "--requests-per-s", "20", "--node-rate", "1GB/s")["placements"]
    assert local["shards"] == 12  # 21.5 GB/s, at 65 % of 3 GB/s per shard


def test_shards_flag_fixes_the_size(plan):
    found = plan(*HOSTS, "--shards", "2")
    assert [one["shards"] for one in found["choices"]] == [0, 2, 2]


def test_disks_keep_what_returns_late(plan):
    assert choice(plan(*LATE), "gpu_hosts")["hit_ratio"] < 0.01
    hosts = choice(plan(*LATE, "--host-disk", "1PiB", "--sticky", "1"), "gpu_hosts")
    assert (hosts["hit_ratio"], hosts["disk_write_share"]) == close_to((0.5, 1))
    # A larger part of the disks would add no hits.
    assert hosts["helm_values"]["host"]["drives"] == {"size": "128Ti"}
    assert hosts["helm_values"]["host"]["settings"] == {"cold_daily_max": "12800Ti"}


def test_endurance_limits_the_share_that_reaches_the_disks(plan):
    # Three disks take a quarter of the 0.5 GiB/s that are new.
    per_day = 0.125 * 86_400 / (3 * 256 * 1_024)
    flags = (*LATE, "--host-disk", "256TiB", "--disk-writes-per-day", str(per_day), "--sticky", "1")
    hosts = choice(plan(*flags), "gpu_hosts")
    assert hosts["disk_write_share"] == close_to(0.25)
    assert hosts["hit_ratio"] == pytest.approx(0.25 * 0.5, abs=0.01)


@pytest.mark.slow
@pytest.mark.smoke
def test_disks_that_cost_more_than_they_save_are_left_out(plan):
    flags = (*LATE, "--host-disk", "256TiB", "--node-disk", "256TiB")
    priced = plan(*flags, "--disk-price", "1e-7")
    dear = plan(*flags, "--disk-price", "0.001")
    for name in ("gpu_hosts", "own_nodes"):
        used = choice(priced, name)
        assert used["disk_cost"] == close_to(730 * used["disk_bytes"] / GIB * 1e-7) != 0
        assert choice(dear, name)["disk_bytes"] == 0
    assert all("disks are left out" in line for line in dear["obstacles"])


def test_a_fetch_is_limited_by_its_nodes(plan):
    """A hit of two segments is on one node with local placement, and on 5/3 of three otherwise."""
    spread, local = plan(*ROUND, "--node-rate", "2GiB/s", "--node-price", "9")["placements"]
    free = 2 * GIB * (1 - 1 / 6)
    assert local["fetch_bytes_per_s"] == close_to(free)
    assert spread["fetch_bytes_per_s"] == close_to(free * 5 / 3)
    assert local["ttft_s"] == close_to(0.6 + 0.4 * GIB / free)


def test_a_fetch_is_limited_by_its_disks(plan):
    hosts = choice(
        plan(*LATE, "--host-disk", "256TiB", "--disk-rate", "1GiB/s", "--sticky", "1"), "gpu_hosts"
    )
    # Writes and other reads each take 1/6 GiB/s of a disk. The engine then copies the blocks.
    assert hosts["fetch_bytes_per_s"] == pytest.approx(1 / (1.5 / GIB + 1 / 4e9), rel=0.03)


def test_hits_of_the_engines_own_cache_save_nothing(plan):
    found = plan(*ROUND, "--engine-cache", "1TB", "--sticky", "1", "--same-zone", "1")
    assert [option["saving"] for option in found["choices"]] == [0, 0]


def test_a_slow_fetch_is_skipped_only_by_an_idle_engine(plan):
    flags = (*ROUND, "--link-rate", "512MiB/s")
    idle = plan(*flags, "--running-requests", "1")
    assert (idle["pays"], idle["placements"][1]["saving"]) == (False, 0)
    assert "below the break-even" in idle["obstacles"][-1]
    for found in (plan(*flags), plan(*flags, "--running-requests", "1", "--break-even", "false")):
        assert found["pays"]
        assert "TTFT is 40% longer" in found["verdict"]


def test_engine_caches_grow_with_the_fleet(plan):
    small, large = (plan("--requests-per-s", rate, model=LLAMA_70B) for rate in ("10", "100"))
    assert [one["assumptions"]["engines"] for one in (small, large)] == [10, 95]
    assert large["engine_hit_ratio"] == pytest.approx(small["engine_hit_ratio"], abs=0.03)
    assert large["prefill_gpus_without"] / (95 * 4) == pytest.approx(0.5, abs=0.02)


def test_too_few_engines_get_a_warning(plan):
    assert "more than --engines" in plan("--engines", "1", model=LLAMA_70B)["warnings"][0]


def test_every_tensor_parallel_rank_holds_a_copy_of_latent_kv(plan):
    flags = ("--gpu", "h200", "--engines", "1", "--weight-size", "671GB")
    free = 0.9 * 8 * 141e9 - 671e9
    assert plan(*flags, model=DEEPSEEK)["assumptions"]["engine_cache"] == close_to(free / 8)
    data_parallel = plan(*flags, "--tensor-parallel", "1", model=DEEPSEEK)
    assert data_parallel["assumptions"]["engine_cache"] == close_to(free)


@pytest.mark.parametrize("ranks", [2, 8])
def test_context_parallelism_multiplies_the_tokens_in_gpu_memory(plan, ranks):
    def cached_tokens(*flags):
        found = plan("--gpu", "h200", "--engines", "1", *flags, model=DEEPSEEK)
        return found["assumptions"]["engine_cache"] / found["kv_bytes_per_token"]

    assert cached_tokens("--context-parallel", str(ranks)) == close_to(ranks * cached_tokens())


def test_the_default_engine_is_large_enough_for_context_parallelism(plan):
    found = plan("--gpu", "h200", "--context-parallel", "16", model=DEEPSEEK)["assumptions"]
    assert (found["gpus"], found["tensor_parallel"]) == (16, 16)


def test_an_engine_on_two_hosts_copies_no_kv_head(plan, config):
    sizes = {"hidden_size": 16_384, "intermediate_size": 53_248, "num_attention_heads": 128}
    found = plan(model=config(**sizes, num_hidden_layers=126))
    assert (found["assumptions"]["gpus"], found["kv_bytes_per_token"]) == (16, 504 << 10)


def test_experts_prefill_at_the_rate_that_deepseek_published(plan):
    """DeepSeek reported about 32,000 computed tokens per second for eight H800s."""
    found = plan("--gpu", "h200", "--prompt-tokens", "4k", model=DEEPSEEK)
    assert found["assumptions"]["prefill_rate"] == pytest.approx(32_000, rel=0.2)


@pytest.mark.parametrize(("tokens", "hit_ratio"), [(100, 0), (128, 0), (256, 0.375)])
def test_only_whole_blocks_hit(plan, tokens, hit_ratio):
    found = plan(*ROUND, "--block-tokens", "128", "--prompt-tokens", str(tokens))
    assert found["placements"][0]["hit_ratio"] == close_to(hit_ratio)
    assert any("blocks of 128 tokens" in warning for warning in found["warnings"])


@pytest.mark.parametrize("base", [LLAMA_70B, None], ids=["unknown layers", "no sizes"])
def test_measured_flags_suffice_for_an_unknown_model(plan, config, capsys, base):
    model = config(base, model_type="future", layer_types=["future_attention"] * 80)
    assert run(["plan", model, "--prefill-rate", "30k"]) == 2
    assert "--kv-bytes-per-token" in capsys.readouterr().err
    measured = ("--prefill-rate", "30k", "--kv-bytes-per-token", "8KiB")
    assert plan(*measured, model=model)["prompt_bytes"] == 64 << 20
    assert run(["plan", model, *measured]) == 0


def test_flags_replace_the_sizes_of_the_model(plan):
    found = plan("--weight-size", "100GB", "--state-size", "1GiB")
    assert (found["assumptions"]["gpus"], found["prompt_bytes"]) == (2, 2 * GIB)


def test_no_helm_values_are_printed_if_kvorum_does_not_pay(capsys):
    assert run(["plan", LLAMA]) == 0
    assert "Helm values" not in capsys.readouterr().out


def test_log_replaces_the_rates(plan, tmp_path):
    log = tmp_path / "requests.jsonl"
    prompts = [json.dumps({"prompt": [n % 2] * 1_024}) for n in range(8)]
    log.write_text("\n".join([*prompts, "not JSON"]))
    found = plan("--log", str(log), "--cross-zone-price", "$0/GB")
    assert (found["assumptions"]["prompt_tokens"], found["bad_line_count"]) == (1_024, 1)
    assert [one["cached_ratio"] for one in found["placements"]] == pytest.approx([0.75, 0.75])


@pytest.mark.parametrize("flags", [ROUND, (*LATE, "--host-disk", "256TiB")], ids=["own", "hosts"])
def test_printed_assumptions_and_values_reproduce_the_plan(plan, capsys, flags):
    expected = plan(*flags)
    chosen = choice(expected, expected["recommended"])
    assert run(["plan", *flags]) == 0
    *_, values, _, assumptions = capsys.readouterr().out.split("\n\n")
    assert yaml.safe_load(values.partition(":\n")[2]) == chosen["helm_values"]
    printed = assumptions.split()[1:]
    assert len(printed) == sum(value is not None for value in expected["assumptions"].values())
    assert choice(plan(flags[0], *printed), chosen["choice"])["net"] == close_to(chosen["net"])


@pytest.mark.parametrize(
    ("flag", "text", "value"),
    [
        ("prompt-tokens", "32K", 32_768),
        ("prompt-tokens", "12,000", 12_000),
        ("prefill-rate", "15k", 15_000),
        ("requests-per-s", "600/min", 10),
        ("host-disk", "2x3.84TB", 7.68e12),
        ("kv-bits", "fp8", 8),
        ("kv-bits", "fp8_e4m3", 8),
        ("kv-bits", "BF16", 16),
        ("kv-bits", "auto", 16),
        ("kv-bits", "32", 32),
        ("link-rate", "100G", 12.5e9),
        ("node-rate", "25GbE", 3.125e9),
        ("gpu", "H100-SXM", "h100"),
        ("gpu", "NVIDIA H100 80GB HBM3", "h100"),
        ("gpu", "H100 PCIe", "h100-pcie"),
        ("gpu", "h100-94gb", "h100-nvl"),
        ("gpu", "A100-80GB", "a100"),
        ("gpu", "NVIDIA-A100-PCIE-40GB", "a100-40gb"),
        ("gpu", "AMD Instinct MI300X", "mi300x"),
        ("gpu", "L40S", "l40s"),
    ],
)
def test_values_as_people_write_them(plan, flag, text, value):
    assert plan(f"--{flag}", text)["assumptions"][flag.replace("-", "_")] == value


@pytest.mark.parametrize(
    "flags",
    [
        ["--reuse", "70"],
        ["--reuse", "nan"],
        ["--kv-bits", "12"],
        ["--link-rate", "200"],
        ["--node-rate", "nan"],
        ["--node-memory", "100Mi"],
        ["--host-memory", "512"],
        ["--gpu-price", "2/GB"],
        ["--gpu", "L40"],
        ["--gpu", "H100-40GB"],
        ["--gpu", "GH200"],
        ["--prompt-tokens", "8x"],
        ["--gpus", "2", "--tensor-parallel", "4"],
        ["--context-parallel", "0"],
        ["--context-parallel", "2"],
        ["--tensor-parallel", "8", "--context-parallel", "3"],
        ["--kv-bytes-per-token", "0"],
        ["--log", "requests.jsonl", "--reuse", "1%"],
    ],
)
def test_invalid_flags_are_named(flags, capsys):
    assert run(["plan", LLAMA, *flags, "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["field"] == flags[-2]


def test_weights_must_fit_in_the_gpus(capsys):
    assert run(["plan", LLAMA_70B, "--gpus", "1"]) == 2
    assert "about 141 GB" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("all_variations")
def test_extreme_flags_give_finite_figures(plan):
    extremes = {
        "reuse": ("0", "1"),
        "reuse-after": ("1ms", "1000d"),
        "requests-per-s": ("1e-6", "1e9"),
        "prompt-tokens": ("1", "1M"),
        "prefill-rate": ("1", "1e9"),
        "sticky": ("0", "1"),
        "same-zone": ("0", "1"),
        "engines": ("1", "1000000"),
        "engine-cache": ("0", "1PiB"),
        "host-memory": ("0", "640Mi"),
        "host-disk": ("640Mi", "1PiB"),
        "node-memory": ("640Mi", "1PiB"),
        "node-disk": ("640Mi", "1PiB"),
        "disk-rate": ("1MB", "1TB"),
        "cross-zone-price": ("0", "1000"),
    }
    draw = random.Random(0)
    for _ in range(20):
        names = draw.sample(sorted(extremes), 8)
        flags = [f"--{name}={draw.choice(extremes[name])}" for name in names]
        found = plan(*flags)
        for one in found["choices"]:
            assert math.isfinite(one["net"] + one["ttft_s"]), flags
            assert 0 <= one["hit_ratio"] <= 1 + 1e-9 - found["engine_hit_ratio"], flags


@pytest.mark.slow
def test_plot_flag_writes_an_svg(plan, tmp_path):
    plan("--plot", str(tmp_path / "plan.svg"))
    drawn = (tmp_path / "plan.svg").read_text()
    assert "local placement" in drawn
    assert "offload, without Kvorum" in drawn


def test_a_host_node_gets_the_fewest_cpus_that_carry_its_traffic(plan):
    busy = ("--requests-per-s", "15", "--sticky", "20%", "--engines", "24")
    found = plan(*busy)
    hosts = choice(found, "gpu_hosts")
    cpus = hosts["pod_cpus"]
    assert cpus == found["assumptions"]["host_cpus"] > 4
    assert not hosts["overloaded"]
    assert hosts["helm_values"]["host"]["resources"]["requests"]["cpu"] == cpus
    assert choice(plan(*busy, "--host-cpus", str(cpus)), "gpu_hosts") == hosts
    assert choice(plan(*busy, "--host-cpus", str(cpus - 1)), "gpu_hosts")["overloaded"]


def test_a_quiet_host_node_gets_two_cpus_and_one_with_a_measured_rate_four(plan):
    quiet = ("--requests-per-s", "0.1")
    assert plan(*quiet)["assumptions"]["host_cpus"] == 2
    assert plan(*quiet, "--local-rate", "5GB/s")["assumptions"]["host_cpus"] == 4


def test_a_host_node_gets_no_cpus_that_its_event_loop_cannot_use(plan):
    busy = ("--requests-per-s", "100", "--engines", "8")
    found, many = plan(*busy), plan(*busy, "--host-cpus", "64")
    assert found["assumptions"]["host_cpus"] < 32
    assert choice(found, "gpu_hosts")["load"] <= 1.01 * choice(many, "gpu_hosts")["load"]
    assert "event loop" in found["obstacles"][0]


def test_compression_counts_as_more_memory_and_more_cpus_on_hosts(plan):
    scarce = (*HOSTS, "--reuse-after", "1h", "--host-disk", "0")
    raw, compressed, larger = (
        choice(plan(*scarce, *flags), "gpu_hosts")
        for flags in ((), ("--compression", "1.5"), ("--host-memory", "768GiB"))
    )
    assert compressed["hit_ratio"] > raw["hit_ratio"]
    assert compressed["hit_ratio"] == pytest.approx(larger["hit_ratio"], rel=0.02)
    assert compressed["load"] > larger["load"]


def test_compression_of_fp8_is_refused(capsys):
    assert run(["plan", LLAMA, "--kv-bits", "8", "--compression", "1.4"]) != 0
    assert "do not compress KV of 8 bits" in capsys.readouterr().err
