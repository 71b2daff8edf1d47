"""What the chart renders, checked with the parsers that will read it."""

from __future__ import annotations

import json
import shutil

import pytest
import yaml

from deploy.helm.generate import CHART, DEPLOY
from kvorum.autoscaler.settings import load_settings
from kvorum.cli.main import group
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.parsing.values import parse_duration, parse_size
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import (
    BUFFER_BYTES,
    COMMAND_BYTES,
    RESIDENT_BYTES,
    bound_bytes,
    chart_arena_bytes,
    chart_cold_max,
)
from kvorum.node.edge.server import EdgeNode
from kvorum.node.engine.settings import default_index_bytes
from tests.helm.support import (
    NEEDS_HELM,
    PRODUCTION,
    ZONES,
    HelmError,
    environment,
    helm,
    pods,
    render,
)

pytestmark = NEEDS_HELM

MIB, GIB = 1 << 20, 1 << 30
FIRST = "StatefulSet/kv-kvorum-us-east-1a"
DOMAIN = "kv-kvorum-nodes.ml.svc.cluster.local"
OPTIONAL = ("edge", "autoscaler", "chaos", "node.coldTier")
MONITORING = ("serviceMonitor", "prometheusRule", "dashboards")
EVERYTHING = {
    **{f"{part}.enabled": True for part in OPTIONAL},
    **{f"monitoring.{part}.enabled": True for part in MONITORING},
    "monitoring.prometheusRule.runbookUrl": "https://example.com/runbooks",
    "tls.mode": "certManager",
    "maxShards": 4,
    "node.settings": {"drain_s": "1m30s", "repair_max": "2GB/s", "cold_store": "s3://b/$(X)$$"},
    "autoscaler.settings": {
        "interval_s": "30s",
        "control": {"shards_min": 2, "target_load": "70%"},
        "signals": {"rated_bytes_per_s": "8Gbit"},
        "schedule": {"enabled": True, "peak_start": "7:30"},
    },
}


@pytest.fixture(scope="module")
def default():
    return render()


@pytest.fixture(scope="module")
def everything():
    return render(EVERYTHING)


def test_lint():
    for flags, values in (([], PRODUCTION | EVERYTHING), (["-f", CHART / "values-dev.yaml"], None)):
        output = helm("lint", "--strict", "--kube-version=1.34.0", CHART, *flags, values=values)
        assert "0 chart(s) failed" in output


def test_a_node_loads_its_environment(everything):
    config = load_config({}, environment(everything[FIRST], 3))
    assert (config.name, config.zone, config.shard) == ("kv-kvorum-us-east-1a-3", ZONES[0], 3)
    assert config.address == f"{config.name}.{DOMAIN}:7411"
    assert (config.tls, config.discard_retired_state, config.staging_max) == (True, True, 0)
    assert (config.drain_s, config.repair_max) == (90, 2 * 10**9)
    assert (config.cold_max, config.cold_store) == (90 * GIB, "s3://b/$(X)$$")


def test_the_hook_ends_in_time_for_the_drain_of_the_stop_signal(default, everything):
    for objects in (default, everything):
        spec = pods(objects)[FIRST]["spec"]
        _, _, *flags = spec["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        limits = dict(zip(flags[::2], map(parse_duration, flags[1::2]), strict=True))
        hook_s = limits["--for"] + 2 * limits["--timeout"]  # for discovery, and for the call
        drain_s = load_config({}, environment(objects[FIRST])).drain_s
        assert hook_s + drain_s < spec["terminationGracePeriodSeconds"]


def test_an_edge_loads_its_environment(everything):
    config = load_config({}, environment(everything["StatefulSet/kv-kvorum-edge"], 1))
    assert EdgeNode.member(config).address == f"kv-kvorum-edge-1.{DOMAIN}:7411"


def test_the_autoscaler_loads_its_settings(everything):
    def loaded(objects):
        text = objects["ConfigMap/kv-kvorum-autoscaler"]["data"]["autoscaler.toml"]
        return load_settings(text, flags={"actuator": "kubernetes"})

    settings = loaded(everything)
    assert (settings.kubernetes.cluster, settings.kubernetes.edges) == ("kv-kvorum", True)
    assert (settings.control.shards_min, settings.control.shards_max) == (2, 4)
    assert (settings.interval_s, settings.control.target_load) == (30, 0.7)
    assert (settings.signals.rated_bytes_per_s, settings.schedule.peak_start) == (1e9, "7:30")
    without_edges = loaded(render({"autoscaler.enabled": True}))
    assert (without_edges.kubernetes.edges, without_edges.control.edges_max) == (False, 0)


def test_every_command_line_parses(everything, monkeypatch):
    monkeypatch.setenv("KVORUM_NODE_NAME", "kv-kvorum-us-east-1a-0")
    containers = [pod["spec"]["containers"][0] for pod in pods(everything).values()]
    hooks = [one["lifecycle"]["preStop"]["exec"] for one in containers if "lifecycle" in one]
    assert len(hooks) == len(ZONES)
    for words in [one["args"] for one in containers] + [one["command"][1:] for one in hooks]:
        command, rest = group, list(words)
        while rest and not rest[0].startswith("-") and hasattr(command, "get_command"):
            command = command.get_command(None, rest.pop(0))
        assert command.make_context("kvorum", rest).params


@pytest.mark.parametrize(
    ("quantity", "limit", "settings"),
    [
        ("8Gi", 8 * GIB, {}),
        ("8G", 8 * 10**9, {}),
        ("1.5Gi", 1536 * MIB, {}),
        ("600Mi", 600 * MIB, {}),
        ("512Mi", 512 * MIB, {"concurrent_gets_max": 8, "concurrent_puts_max": 8}),
        ("1Ti", 1024 * GIB, {}),
        ("4e9", 4 * 10**9, {}),
        (2 * GIB, 2 * GIB, {"index_max": "0.5 GB", "staging_max": 64 * MIB}),
    ],
)
def test_the_arena_takes_what_the_limit_leaves(quantity, limit, settings):
    objects = render({"node.resources.limits.memory": quantity, "node.settings": settings})
    config = load_config({}, environment(objects[FIRST]))
    index = config.index_max or default_index_bytes(config.capacity_bytes)
    buffers = 3_000_000 * (config.concurrent_gets_max + config.concurrent_puts_max)
    page_tables, processes = config.memory // 256, 250_000_000
    used = config.memory + index + config.staging_max + buffers + page_tables + processes
    others = BUFFER_BYTES + config.decode_buffer_bytes + RESIDENT_BYTES
    rest = min(others + (config.memory + others) // 63, config.memory // 3)
    # The index and the page tables are sized before the arena is reduced by `rest`.
    assert limit - 2 * MIB - rest * 17 // 256 < used + rest <= limit + 2 * MIB
    assert config.memory_limit == limit - COMMAND_BYTES
    resources = pods(objects)[FIRST]["spec"]["containers"][0]["resources"]
    assert resources["requests"]["memory"] == resources["limits"]["memory"] == quantity


@pytest.mark.parametrize(
    "settings", [{"memory": "1525Mi"}, {"pinned_max": "1525Mi"}], ids=["memory", "pinned_max"]
)
def test_settings_may_claim_the_memory_of_bulk_transfers(settings):
    objects = render({"node.resources.limits.memory": "2Gi", "node.settings": settings})
    assert load_config({}, environment(objects[FIRST])).memory == 1525 * MIB


@pytest.mark.parametrize("limit", ["1Ti", "1200Gi", "6Ti"])
def test_the_node_accepts_the_arena_of_a_very_large_pod(limit):
    objects = render({"node.resources.limits.memory": limit})
    config = load_config({}, environment(objects[FIRST]))
    assert 900 * GIB < config.memory <= 1024 * GIB
    assert config.memory == chart_arena_bytes(config.memory_limit + COMMAND_BYTES)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"node.resources.limits.memory": "4Ti", "node.settings.memory": "2TiB"}, "memory"),
        ({"node.settings.cold_daily_max": "1TiB"}, "cold_daily_max needs a cold tier"),
    ],
)
def test_sizes_that_the_node_would_refuse_fail_at_install(values, message):
    with pytest.raises(HelmError, match=message):
        render(values)


def test_the_drain_and_the_grace_period_grow_with_the_arena():
    objects = render({"node.resources.limits.memory": "560Gi"})
    config = load_config({}, environment(objects[FIRST]))
    assert config.drain_s == config.memory // GIB > 512
    grace_s = pods(objects)[FIRST]["spec"]["terminationGracePeriodSeconds"]
    assert grace_s > 60 + 1.5 * config.drain_s


def test_each_cold_volume_is_a_directory_of_the_cold_tier():
    objects = render({"node.coldTier": {"enabled": True, "volumes": 3, "size": "1000Gi"}})
    config = load_config({}, environment(objects[FIRST]))
    claims = [one["metadata"]["name"] for one in objects[FIRST]["spec"]["volumeClaimTemplates"]]
    assert claims == ["cold", "cold-1", "cold-2", "data"]
    mounts = pods(objects)[FIRST]["spec"]["containers"][0]["volumeMounts"]
    paths = {one["name"]: one["mountPath"] for one in mounts}
    assert config.cold_dirs == tuple(f"{paths[name]}/blocks" for name in claims[:3])
    assert config.cold_dirs[0] == "/var/lib/kvorum/cold/blocks", "where earlier releases wrote"
    assert config.cold_max == 2_700 * GIB


@pytest.mark.parametrize(
    ("limit", "size"), [("8Gi", "100Gi"), ("8Gi", "16Ti"), ("64Gi", "16Ti"), ("560Gi", "16Ti")]
)
def test_the_arena_leaves_room_for_the_index_and_the_buffers_of_the_disk(limit, size):
    values = {"node.coldTier": {"enabled": True, "size": size}}
    objects = render({"node.resources.limits.memory": limit, **values})
    config = load_config({}, environment(objects[FIRST]))
    spare = config.memory_limit - bound_bytes(config) - RESIDENT_BYTES
    assert 0 <= spare < config.memory_limit // 16
    assert config.memory == chart_arena_bytes(parse_size(limit), parse_size(size))
    assert config.cold_max == chart_cold_max(parse_size(size))


def test_a_smaller_arena_can_be_set_and_a_setting_removed():
    objects = render({"node.settings": {"memory": "1GiB", "drain_s": None}})
    config = load_config({}, environment(objects[FIRST]))
    assert (config.memory, config.drain_s) == (GIB, 10)


def test_a_new_chart_version_alone_restarts_no_pod(everything, tmp_path):
    """Also shows that rendering is deterministic, and that a package has the copied files."""
    helm("package", CHART, "--version=9.9.9", "--destination", tmp_path)
    packaged = render(EVERYTHING, chart=tmp_path / "kvorum-9.9.9.tgz")
    assert packaged[FIRST]["metadata"] != everything[FIRST]["metadata"]
    assert {key: one | {"metadata": None} for key, one in packaged.items()} == {
        key: one | {"metadata": None} for key, one in everything.items()
    }


def test_a_parent_chart_can_enable_it():
    assert render({"enabled": True}).keys() == render().keys()


def test_selectors_and_claims_survive_a_new_release(everything, tmp_path):
    chart = shutil.copytree(CHART, tmp_path / "kvorum")
    described = yaml.safe_load((chart / "Chart.yaml").read_text())
    (chart / "Chart.yaml").write_text(json.dumps(described | {"appVersion": "9.9.9"}))
    changed = {"commonLabels": {"team": "ml"}, "node.podLabels": {"kvorum.io/zone": "other"}}
    later = render(EVERYTHING | changed, chart=chart)
    for key, one in everything.items():
        for name in ("selector", "podSelector", "volumeClaimTemplates"):
            assert later[key].get("spec", {}).get(name) == one.get("spec", {}).get(name)
    assert pods(later)[FIRST]["metadata"] == pods(everything)[FIRST]["metadata"]
    assert pods(later)[FIRST]["spec"]["containers"][0]["image"].endswith("/kvorum:9.9.9")


def test_the_revision_changes_only_with_the_cache_pods(default):
    def spec(objects):
        return objects["KvorumCluster/kv-kvorum"]["spec"]

    others = {"shards": 3, "maxShards": 64, "zones": ZONES[::-1], "edge.enabled": True}
    assert spec(render(others)) == spec(default) | {"chartShards": 3, "maxShards": 64}
    assert spec(render({"node.logLevel": "debug"}))["revision"] != spec(default)["revision"]


def test_helm_owns_no_size_that_a_controller_sets(default, everything):
    assert not {"shards", "chartShards"} & set(default["KvorumCluster/kv-kvorum"]["spec"])
    sets = [one for one in everything.values() if one["kind"] == "StatefulSet"]
    assert ["replicas" in one["spec"] for one in sets] == [False] * 4


def test_every_pod_is_restricted_and_only_api_clients_have_a_token(everything):
    with_token = []
    for pod in pods(everything).values():
        spec, (container,) = pod["spec"], pod["spec"]["containers"]
        assert spec["securityContext"]["runAsNonRoot"]
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert spec["enableServiceLinks"] is False
        assert f"ServiceAccount/{spec['serviceAccountName']}" in everything
        with_token += [container["name"]] if spec["automountServiceAccountToken"] else []
    assert sorted(with_token) == ["autoscaler", "chaos", "controller"]


def test_selectors_match_the_intended_pods(everything):
    def selected(labels):
        every = [pod["metadata"]["labels"] for pod in pods(everything).values()]
        return {
            one["app.kubernetes.io/component"] for one in every if labels.items() <= one.items()
        }

    service = everything["Service/kv-kvorum-nodes"]
    assert selected(service["spec"]["selector"]) == {"node", "edge"}
    monitored = everything["ServiceMonitor/kv-kvorum"]["spec"]["selector"]["matchLabels"]
    assert monitored.items() <= service["metadata"]["labels"].items()
    (budget,) = (one["spec"] for one in everything.values() if one["kind"] == "PodDisruptionBudget")
    assert selected(budget["selector"]["matchLabels"]) == {"node"}
    assert "kvorum.io/zone" not in budget["selector"]["matchLabels"]
    for rule in everything["NetworkPolicy/kv-kvorum"]["spec"]["ingress"]:
        allowed = selected(rule["from"][0]["podSelector"]["matchLabels"])
        assert allowed == {"node", "edge", "controller", "autoscaler", "test", "chaos"}


def test_every_pod_takes_the_scheduling_values():
    spec = {
        "tolerations": [{"key": "cache", "operator": "Exists"}],
        "priorityClassName": "high",
        "topologySpreadConstraints": [{"topologyKey": "rack"}],
    }
    variable, volume, mount = {"name": "A", "value": "1"}, {"name": "v"}, {"mountPath": "/v"}
    own = spec | {"nodeSelector": {"pool": "x"}, "podAnnotations": {"a": "b"}}
    own |= {"extraEnv": [variable], "extraVolumes": [volume], "extraVolumeMounts": [mount]}
    components = ("node", "edge", "controller", "autoscaler", "test", "chaos")
    values = {f"{name}.{key}": value for name in components for key, value in own.items()}
    found = pods(render(EVERYTHING | values | {"imagePullSecrets": [{"name": "pull"}]}))
    assert len(found) == 8
    for pod in found.values():
        (container,) = pod["spec"]["containers"]
        assert {key: pod["spec"][key] for key in spec} == spec
        assert pod["spec"]["imagePullSecrets"] == [{"name": "pull"}]
        assert (pod["spec"]["nodeSelector"]["pool"], pod["metadata"]["annotations"]["a"]) == (
            "x",
            "b",
        )
        last = container["env"][-1], pod["spec"]["volumes"][-1], container["volumeMounts"][-1]
        assert last == (variable, volume, mount)
    assert found[FIRST]["spec"]["nodeSelector"]["topology.kubernetes.io/zone"] == ZONES[0]


def test_cert_manager_names_every_member_in_the_node_certificate_only(everything):
    node = everything["Certificate/kv-kvorum-node-tls"]["spec"]
    members = [f"kv-kvorum-{zone}-{shard}" for zone in ZONES for shard in range(4)]
    assert node["dnsNames"] == [f"*.{DOMAIN}", *members]
    assert "dnsNames" not in everything["Certificate/kv-kvorum-client"]["spec"]
    assert f"Issuer/{node['issuerRef']['name']}" in everything
    assert everything["KvorumCluster/kv-kvorum"]["spec"]["tls"]["generate"] is False


def test_the_resp_port_reaches_only_the_cache_pods_and_is_off_by_default(default, everything):
    assert "6379" not in json.dumps(default)
    objects = render(EVERYTHING | {"resp.enabled": True})
    config = load_config({}, environment(objects[FIRST]))
    without = load_config({}, environment(everything[FIRST]))
    assert config.resp_port == "6379"
    assert without.memory - config.memory > GIB
    assert objects["StatefulSet/kv-kvorum-edge"] == everything["StatefulSet/kv-kvorum-edge"]
    service, pod = objects["Service/kv-kvorum-resp"]["spec"], pods(objects)[FIRST]
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    assert service["selector"]["app.kubernetes.io/component"] == "node"
    ports = {one["name"]: one["containerPort"] for one in pod["spec"]["containers"][0]["ports"]}
    assert [ports[one["targetPort"]] for one in service["ports"]] == [6379]
    clients, _ = objects["NetworkPolicy/kv-kvorum"]["spec"]["ingress"]
    assert {"port": 6379, "protocol": "TCP"} in clients["ports"]
    names = objects["Certificate/kv-kvorum-node-tls"]["spec"]["dnsNames"]
    assert "kv-kvorum-resp.ml.svc.cluster.local" in names


def test_existing_secrets_replace_the_generated_ones():
    existing = {"nodeSecret": "my-node", "clientSecret": "my-client"}
    text = json.dumps(render(EVERYTHING | {"tls.mode": "existing", "tls.existing": existing}))
    assert '"secretName": "my-node"' in text
    assert '"secretName": "my-client"' in text
    for generated in ("kv-kvorum-node-tls", "kv-kvorum-ca", '"secretName": "kv-kvorum-client"'):
        assert generated not in text


@pytest.mark.parametrize("mode", ["generated", "certManager", "existing"])
def test_the_controller_may_add_the_token_to_the_client_secret(mode):
    existing = {"nodeSecret": "my-node", "clientSecret": "kv-kvorum-client"}
    objects = render(
        {"tls.mode": mode} | ({"tls.existing": existing} if mode == "existing" else {})
    )
    patched = [
        name
        for rule in objects["Role/kv-kvorum-controller"]["rules"]
        if rule["resources"] == ["secrets"] and "patch" in rule["verbs"]
        for name in rule["resourceNames"]
    ]
    assert patched == ["kv-kvorum-client"]


def test_the_alerts_and_dashboards_are_those_of_the_repository(everything):
    alerts = (DEPLOY / "prometheus/alerts.yml").read_text()
    alerts = alerts.replace("docs/guides/runbooks.md", "https://example.com/runbooks")
    assert everything["PrometheusRule/kv-kvorum"]["spec"] == yaml.safe_load(alerts)
    for name in ("cache", "infrastructure", "service"):
        (text,) = everything[f"ConfigMap/kv-kvorum-dashboard-{name}"]["data"].values()
        assert text == (DEPLOY / f"grafana/{name}.json").read_text()


def test_cluster_scoped_names_differ_between_namespaces(default):
    def scoped(objects):
        return {key for key, one in objects.items() if "namespace" not in one["metadata"]}

    assert len(scoped(default)) == 2
    assert not scoped(default) & scoped(render(namespace="other"))
    assert not scoped(render({"admissionPolicy.enabled": False}))


def test_the_vllm_example_uses_the_charts_client_objects():
    deployment, *_ = yaml.safe_load_all(
        (DEPLOY.parent / "examples/kubernetes/vllm.yaml").read_text()
    )
    pod, objects = deployment["spec"]["template"]["spec"], render(release="kvorum")
    (container,) = pod["containers"]
    variables = objects[f"ConfigMap/{container['envFrom'][0]['configMapRef']['name']}"]["data"]
    assert variables["KVORUM_ENDPOINTS"]
    assert variables["KVORUM_TLS_CA"].startswith(container["volumeMounts"][0]["mountPath"] + "/")
    secret = pod["volumes"][0]["secret"]["secretName"]
    assert objects["KvorumCluster/kvorum"]["spec"]["tls"]["clientSecret"] == secret
    options = json.loads(container["args"][-1])["kv_connector_extra_config"]
    assert ConnectorSettings.parse(options).metrics_port == container["ports"][1]["containerPort"]


def test_the_vllm_examples_service_leads_through_the_router_to_the_engines():
    documents = yaml.safe_load_all((DEPLOY.parent / "examples/kubernetes/vllm.yaml").read_text())
    objects = {f"{one['kind']}/{one['metadata']['name']}": one for one in documents}
    engines, routers = (
        objects[f"Deployment/{name}"]["spec"]["template"] for name in ("vllm", "vllm-router")
    )
    (engine,), (router,) = engines["spec"]["containers"], routers["spec"]["containers"]
    flags = dict(argument.partition("=")[::2] for argument in router["args"])
    service = objects["Service/vllm"]["spec"]
    assert service["selector"] == routers["metadata"]["labels"] != engines["metadata"]["labels"]
    assert router["ports"][0] == {
        "name": service["ports"][0]["targetPort"],
        "containerPort": int(flags["--port"]),
    }
    assert dict([flags["--selector"].split("=")]) == engines["metadata"]["labels"]
    assert int(flags["--service-discovery-port"]) == engine["ports"][0]["containerPort"]
    assert flags["--policy"] == "cache_aware"
    assert "--enable-scale-out" in engine["args"], "the policy needs the engines' /render routes"

    binding = objects["RoleBinding/vllm-router"]
    account = routers["spec"]["serviceAccountName"]
    assert f"ServiceAccount/{account}" in objects
    assert binding["subjects"] == [{"kind": "ServiceAccount", "name": account}]
    assert objects[f"Role/{binding['roleRef']['name']}"]["rules"] == [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]}
    ]
    assert "--service-discovery-namespace" in flags, "a Role grants no other namespace"
    assert routers["spec"]["securityContext"]["runAsNonRoot"]
    assert router["securityContext"]["readOnlyRootFilesystem"]


def test_backup_jobs_use_one_location():
    values = {"backup.enabled": True, "backup.location": "s3://bucket/kv/"}
    jobs = pods(render(values | {"backup.restoreFrom": "20260131T030000Z"}))
    backup, restore = (
        jobs[f"CronJob/kv-kvorum-{job}"]["spec"]["containers"][0]["args"]
        for job in ("backup", "restore")
    )
    assert backup[:4] == ["backup", "s3://bucket/kv", "--keep", "7"]
    assert restore[:2] == ["restore", "s3://bucket/kv/20260131T030000Z"]
    for wrong in ({"backup.location": ""}, {"backup.volumeClaim": "backups"}):
        with pytest.raises(HelmError, match="exactly one of"):
            render(values | wrong)


@pytest.mark.parametrize(("value", "backup_s"), [(None, 21_600), (2_000_000, 2_000_000)])
def test_every_job_has_a_deadline(value, backup_s):
    values = {"backup.enabled": True, "backup.volumeClaim": "backups", "chaos.enabled": True}
    objects = render(values | {"backup.activeDeadlineSeconds": value})
    assert {
        key.rpartition("-")[2]: one["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"]
        for key, one in objects.items()
        if one["kind"].endswith("Job")
    } == {"backup": backup_s, "restore": 4 * backup_s, "chaos": 10_800}


def test_the_backup_alert_follows_an_overridden_name():
    objects = render({"fullnameOverride": "cache", "monitoring.prometheusRule.enabled": True})
    assert 'cronjob=~"cache-backup"' in str(objects["PrometheusRule/cache"])
