"""What the chart renders for host nodes."""

from __future__ import annotations

import re
import subprocess

import pytest
import yaml

from deploy.helm.generate import CHART, DEPLOY
from kvorum.client.cluster.home import SOCKET_DIRECTORY
from kvorum.core.config.setting_scopes import locality_warnings, role_warnings
from kvorum.core.parsing.values import dial_address, split_address
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import (
    RESIDENT_BYTES,
    bound_bytes,
    chart_arena_bytes,
    chart_cold_max,
)
from kvorum.node.host.config import host_config
from kvorum.placement.edges import EDGES_MAX
from tests.helm.support import NEEDS_HELM, NODE_NAME, HelmError, environment, notes, pods, render
from tests.k8s.kubelet.spec import expand

pytestmark = NEEDS_HELM

MIB, GIB = 1 << 20, 1 << 30
FILE = f"--values={CHART / 'values-host-nodes.yaml'}"
SITE = {"zones": ["a", "b", "c"], "host.nodeSelector": {"gpu": "true", "pool": "serving"}}
DRIVES = {"host.drives.paths": ["/mnt/a", "/mnt/b"], "host.drives.size": "1000Gi"}
HOSTS, MEMBERS = "DaemonSet/kv-kvorum-host", "StatefulSet/kv-kvorum-a"
POD_DOMAIN = "ml.pod.cluster.local"


@pytest.fixture(scope="module")
def objects():
    others = {"tls.mode": "certManager", "monitoring.serviceMonitor.enabled": True}
    return render(SITE | DRIVES | others, FILE)


def config_of(objects):
    return host_config({}, environment(objects[HOSTS]), "")


def test_the_charts_own_settings_give_no_warning():
    features = {"edge.enabled": True, "node.coldTier.enabled": True}
    objects = render(SITE | DRIVES | features, FILE)
    for role, config in (
        ("host", config_of(objects)),
        ("member", load_config({}, environment(objects[MEMBERS], 1))),
        ("edge", load_config({}, environment(objects["StatefulSet/kv-kvorum-edge"], 1))),
    ):
        assert [*role_warnings(config, role), *locality_warnings(config, "host", role)] == []


def test_they_are_off_by_default_and_with_the_values_of_an_older_chart():
    default = render()
    assert "hostPath" not in str(default)
    assert render({"host": None, "node.coldTier.holdsState": None}) == default


def test_a_host_node_has_the_name_and_the_directories_of_its_host(objects):
    config, spec = config_of(objects), pods(objects)[HOSTS]["spec"]
    volumes = {one["name"]: one.get("hostPath") for one in spec["volumes"]}
    mounts = spec["containers"][0]["volumeMounts"]
    assert config.name == NODE_NAME
    assert [
        volumes[mount["name"]]
        for path in (config.state_dir, config.unix_dir, *config.cold_dirs)
        for mount in mounts
        if path.startswith(mount["mountPath"] + "/")
    ] == [
        {"path": "/var/lib/kvorum", "type": "DirectoryOrCreate"},
        {"path": SOCKET_DIRECTORY, "type": "DirectoryOrCreate"},
        {"path": "/mnt/a", "type": "Directory"},
        {"path": "/mnt/b", "type": "Directory"},
    ]
    assert config.memory // GIB == config.drain_s < spec["terminationGracePeriodSeconds"]


def test_the_members_limit_covers_their_peak(objects):
    config = load_config({}, environment(objects[MEMBERS]))
    assert bound_bytes(config) + RESIDENT_BYTES <= config.memory_limit


def test_the_members_pin_long_system_prompts(objects):
    assert load_config({}, environment(objects[MEMBERS])).pinned_max >= 4.6 * GIB


def test_members_with_the_limit_of_0_5_0_keep_their_arena_and_headroom():
    objects = render(SITE | {"node.resources.limits.memory": "4Gi"}, FILE)
    config = load_config({}, environment(objects[MEMBERS]))
    assert config.memory >= 512 * MIB
    bound = bound_bytes(config) - config.decode_buffer_bytes  # only compression allocates those
    assert bound + 2 * RESIDENT_BYTES <= config.memory_limit


def test_a_host_without_drives_drains_for_at_most_two_minutes():
    assert config_of(render(SITE | {"host.resources.limits.memory": "512Gi"}, FILE)).drain_s == 120


def test_two_releases_share_no_directory(objects):
    first, second = config_of(objects), config_of(render(SITE | DRIVES, FILE, namespace="n" * 63))
    for name in ("state_dir", "unix_dir", "cold_dir"):
        assert getattr(first, name) != getattr(second, name)


@pytest.mark.parametrize(("limit_gib", "staging_mib"), [(16, 512), (512, 8_192)])
def test_the_arena_leaves_room_for_staging_and_the_drives(limit_gib, staging_mib):
    limit = {"host.resources.limits.memory": f"{limit_gib}Gi"}
    config = config_of(render(SITE | DRIVES | limit, FILE))
    assert (config.staging_max, config.cold_max) == (staging_mib * MIB, chart_cold_max(2_000 * GIB))
    assert config.memory == chart_arena_bytes(limit_gib * GIB - config.staging_max, 2_000 * GIB)
    assert bound_bytes(config) + RESIDENT_BYTES <= config.memory_limit


@pytest.mark.parametrize("setting", ["memory", "pinned_max"])
def test_the_default_staging_yields_to_an_explicit_arena(setting):
    values = SITE | {"host.resources.limits.memory": "512Gi"}
    usual = config_of(render(values, FILE))
    larger = config_of(render(values | {f"host.settings.{setting}": usual.memory + 2 * GIB}, FILE))
    assert larger.memory >= usual.memory + 2 * GIB
    assert 2 * GIB < larger.staging_max < usual.staging_max
    assert bound_bytes(larger) + RESIDENT_BYTES <= larger.memory_limit


def test_the_files_limit_for_members_yields_to_a_request_but_an_explicit_limit_does_not():
    request = {"node.resources.requests.memory": "4Gi"}
    limit = {"node.resources.limits.memory": "4Gi"}
    assert render(SITE | request, FILE) == render(SITE | limit, FILE)
    with pytest.raises(HelmError, match="differs from the limit"):
        render(SITE | request | {"node.resources.limits.memory": "8Gi"}, FILE)


@pytest.mark.parametrize(("setting", "directory_mib"), [(None, 896), ("2GiB", 2_048)])
def test_a_members_arena_leaves_room_for_the_directory(setting, directory_mib):
    sizes = {"node.resources.limits.memory": "4Gi", "node.reservedMemory": "1Mi"}
    objects = render(SITE | sizes | {"node.settings.directory_max": setting}, FILE)
    config = load_config({}, environment(objects[MEMBERS]))
    assert config.directory_max == directory_mib * MIB
    assert config.auto_host_lease_s == 3_600
    assert config.memory == chart_arena_bytes(4 * GIB - config.directory_max)


@pytest.mark.parametrize(
    ("address", "label"),
    [("10.1.2.3", "10-1-2-3"), ("fd00::a:1", "fd00--a-1"), ("fd00:1::", "fd00-1--0")],
)
def test_the_address_leads_to_the_pod_and_the_certificate_covers_it(
    objects, tmp_path, address, label
):
    (container,) = pods(objects)[HOSTS]["spec"]["containers"]
    variables = {"POD_IP": address, "PATH": f"{tmp_path}:/usr/bin:/bin"}
    command = [expand(word, variables) for word in container["command"] + container["args"]]
    (tmp_path / "kvorum").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "kvorum").chmod(0o755)
    arguments = subprocess.check_output(command, env=variables, text=True).split()
    assert arguments == ["host", "--address", f"{label}.{POD_DOMAIN}:7411"]
    assert split_address(dial_address(arguments[-1])) == (address, 7411)
    assert f"*.{POD_DOMAIN}" in objects["Certificate/kv-kvorum-host-tls"]["spec"]["dnsNames"]
    assert f"*.{POD_DOMAIN}" not in objects["Certificate/kv-kvorum-node-tls"]["spec"]["dnsNames"]


@pytest.mark.parametrize(("name", "role"), [(HOSTS, "host"), (MEMBERS, "node")])
def test_a_node_beside_engines_runs_with_the_highest_oom_score(tmp_path, name, role):
    objects = render(SITE | {"lowPriority.enabled": role == "node"}, FILE)
    (container,) = pods(objects)[name]["spec"]["containers"]
    variables = {"POD_IP": "10.1.2.3", "PATH": f"{tmp_path}:/usr/bin:/bin"}
    (tmp_path / "kvorum").write_text("#!/bin/sh\necho $1; cat /proc/$$/oom_score_adj\n")
    (tmp_path / "kvorum").chmod(0o755)
    command = [expand(word, variables) for word in container["command"] + container["args"]]
    assert subprocess.check_output(command, env=variables, text=True).split() == [role, "1000"]


def test_only_the_init_container_is_root_and_it_has_no_secret(objects):
    host, member = pods(objects)[HOSTS]["spec"], pods(objects)[MEMBERS]["spec"]
    assert host["securityContext"] == member["securityContext"]
    assert host["containers"][0]["securityContext"] == member["containers"][0]["securityContext"]
    mounted = {mount["name"] for mount in host["initContainers"][0]["volumeMounts"]}
    assert mounted == {volume["name"] for volume in host["volumes"] if "hostPath" in volume}


def test_members_avoid_the_gpu_hosts_and_only_host_nodes_yield_to_engines(objects):
    host, member = pods(objects)[HOSTS]["spec"], pods(objects)[MEMBERS]["spec"]
    assert objects[f"PriorityClass/{host['priorityClassName']}"]["value"] < 0
    assert not {"priorityClassName", "tolerations"} & member.keys()
    required = member["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert [term["matchExpressions"] for term in required["nodeSelectorTerms"]] == [
        [{"key": key, "operator": "NotIn", "values": [value]}]
        for key, value in host["nodeSelector"].items()
    ]


def test_they_are_scraped_and_under_the_network_policy_but_not_under_the_budget(objects):
    labels = pods(objects)[HOSTS]["metadata"]["labels"].items()
    service, policy = objects["Service/kv-kvorum-hosts"], objects["NetworkPolicy/kv-kvorum"]["spec"]
    monitored = objects["ServiceMonitor/kv-kvorum"]["spec"]["selector"]["matchLabels"]
    assert monitored.items() <= service["metadata"]["labels"].items()
    assert service["spec"]["selector"].items() <= labels
    for peer in (policy, policy["ingress"][0]["from"][0]):
        assert peer["podSelector"]["matchLabels"].items() <= labels
    budget = objects["PodDisruptionBudget/kv-kvorum-nodes"]["spec"]["selector"]["matchLabels"]
    assert not budget.items() <= labels
    assert not objects["Service/kv-kvorum-nodes"]["spec"]["selector"].items() <= labels


def test_the_notes_name_the_security_level_and_what_an_own_certificate_needs(tmp_path):
    tls = {"tls.mode": "existing", "tls.existing": {"nodeSecret": "n", "clientSecret": "c"}}
    text = notes(tmp_path, SITE | tls, FILE)
    for expected in ("enforce=privileged", f"*.{POD_DOMAIN}", SOCKET_DIRECTORY, "no drives"):
        assert expected in text
    assert "have the members' TLS key" in text
    assert "KVORUM_HOST from spec.nodeName" in text
    assert "OpenShift" not in text


def test_the_guides_helm_commands_keep_the_values_of_the_installation():
    """An upgrade without values-host-nodes.yaml would drop the host nodes' values."""
    guide = (DEPLOY.parent / "docs/guides/kubernetes.md").read_text()
    with_hosts = guide.partition("## Without host nodes")[0]
    commands = re.findall(r"helm (?:install|upgrade) kvorum .*", with_hosts)
    assert len(commands) > 1
    files = " -f deploy/helm/kvorum/values-host-nodes.yaml -f values.yaml"
    assert [command for command in commands if files not in command] == []


def openshift_values():
    guide = (DEPLOY.parent / "docs/reference/kubernetes.md").read_text()
    section = guide.partition("## OpenShift and SELinux")[2]
    values = yaml.safe_load(section.partition("```yaml")[2].partition("```")[0])
    return {f"{name}.{key}": value for name in values for key, value in values[name].items()}


def test_the_guides_values_for_openshift_give_only_host_nodes_ids_and_an_selinux_type(objects):
    found = pods(render(SITE | DRIVES | {"edge.enabled": True} | openshift_values(), FILE))
    host, usual = found.pop(HOSTS)["spec"], pods(objects)[HOSTS]["spec"]
    selinux = {"seLinuxOptions": {"type": "spc_t"}}
    assert host["securityContext"] == usual["securityContext"] | selinux
    assert host["initContainers"] == usual["initContainers"]
    for pod in found.values():
        context = pod["spec"]["securityContext"]
        assert not {"runAsUser", "runAsGroup", "fsGroup", "seLinuxOptions"} & context.keys()


@pytest.mark.parametrize(
    ("values", "user", "group"),
    [
        ({"podSecurityContext": None}, 10_001, 10_001),
        ({"podSecurityContext.runAsUser": None, "podSecurityContext.fsGroup": 0}, 10_001, 0),
        ({"podSecurityContext.runAsUser": 1_000_680_000}, 1_000_680_000, 10_001),
        ({"podSecurityContext": None, "securityContext.runAsUser": 7}, 7, None),
    ],
)
def test_the_directories_belong_to_the_user_that_runs_the_node(values, user, group):
    spec = pods(render(SITE | values, FILE))[HOSTS]["spec"]
    context = spec.get("securityContext", {}) | spec["containers"][0]["securityContext"]
    assert (context["runAsUser"], context.get("fsGroup")) == (user, group)
    assert f"chown -hR {user} " in spec["initContainers"][0]["command"][-1]


@pytest.mark.parametrize("has_type", [False, True])
def test_on_openshift_the_notes_name_what_the_pods_need(objects, tmp_path, has_type):
    values = SITE | (openshift_values() if has_type else {})
    text = notes(tmp_path, values, FILE, "--api-versions=security.openshift.io/v1")
    account = pods(objects)[HOSTS]["spec"]["serviceAccountName"]
    assert f"add-scc-to-user privileged -z {account}" in text
    assert ("host.seLinuxOptions" in text) is not has_type


@pytest.mark.parametrize("mode", ["generated", "certManager", "existing"])
def test_hosts_and_edges_mount_no_secret_of_the_members(mode):
    values = SITE | {"edge.enabled": True, "tls.mode": mode}
    certificate = "own" if mode == "existing" else "kv-kvorum-host-tls"
    if mode == "existing":
        values["tls.existing"] = {"nodeSecret": "n", "clientSecret": "c", "hostSecret": "own"}
    objects = render(values, FILE)
    for name in (HOSTS, "StatefulSet/kv-kvorum-edge"):
        pod, variables = pods(objects)[name], environment(objects[name])
        mounted = {one["secret"]["secretName"] for one in pod["spec"]["volumes"] if "secret" in one}
        assert mounted == {"kv-kvorum-host", "kv-kvorum-metrics", certificate}
        assert "KVORUM_CLUSTER" not in variables
        config = host_config({}, variables, "")
        assert (len(config.seeds), config.host_token_file) == (3, "/etc/kvorum/host/token")
    if mode == "certManager":
        edges = [
            f"kv-kvorum-edge-{n}.kv-kvorum-nodes.ml.svc.cluster.local" for n in range(EDGES_MAX)
        ]
        assert objects[f"Certificate/{certificate}"]["spec"]["dnsNames"] == [
            *edges,
            f"*.{POD_DOMAIN}",
        ]


def test_the_vllm_example_names_its_host_mounts_the_socket_and_requests_memory(objects):
    text = (DEPLOY.parent / "examples/kubernetes/vllm.yaml").read_text()
    pod = next(yaml.safe_load_all(text))["spec"]["template"]["spec"]
    (volume,) = (one for one in pod["volumes"] if "hostPath" in one)
    mounts = {one["name"]: one["mountPath"] for one in pod["containers"][0]["volumeMounts"]}
    assert volume["hostPath"]["path"] == mounts[volume["name"]] == SOCKET_DIRECTORY
    assert "memory" in pod["containers"][0]["resources"]["requests"]
    engine, node = (
        {one["name"]: one.get("valueFrom") for one in spec["containers"][0]["env"]}
        for spec in (pod, pods(objects)[HOSTS]["spec"])
    )
    assert engine["KVORUM_HOST"] == node["KVORUM_NODE_NAME"]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("host.nodeSelector", {}),
        ("host.resources.limits.memory", "640Mi"),
        ("host.drives.paths", ["/mnt/it's"]),
        ("host.drives.size", "1Mi"),
        ("host.maxUnavailable", 0),
        ("host.settings.cold_store", "s3://bucket"),
        ("host.settings.cold_daily_max", "1TiB"),
        ("podSecurityContext.runAsUser", 0),
    ],
)
def test_a_refusal_names_the_value(field, value):
    with pytest.raises(HelmError, match=field):
        render(SITE | {field: value}, FILE)


def test_each_component_is_scraped_with_a_name_of_its_own_certificate():
    values = {"tls.mode": "certManager", "monitoring.serviceMonitor.enabled": True}
    objects = render(SITE | values | {"edge.enabled": True}, FILE)
    endpoints = objects["ServiceMonitor/kv-kvorum"]["spec"]["endpoints"]
    servers = {one["relabelings"][0]["regex"]: one["tlsConfig"]["serverName"] for one in endpoints}
    certificates = [one["spec"] for one in objects.values() if one["kind"] == "Certificate"]
    names = {one["secretName"]: one.get("dnsNames", ()) for one in certificates}
    for workload in (MEMBERS, HOSTS, "StatefulSet/kv-kvorum-edge"):
        pod = pods(objects)[workload]
        (tls,) = (one["secret"] for one in pod["spec"]["volumes"] if one["name"] == "tls")
        server = servers[pod["metadata"]["labels"]["app.kubernetes.io/component"]]
        assert {server, f"*.{server.partition('.')[2]}"}.intersection(names[tls["secretName"]])
