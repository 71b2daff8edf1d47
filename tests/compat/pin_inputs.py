"""Writes the command lines, settings files and Helm values that a release accepts.

They are the examples of its guides, and the edge cases below. `pin.py` calls this module, in the
environment of the release.
"""

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml

from tests.compat import inputs
from tests.compat.stored_state import ADMIN_TOKEN
from tests.helm.support import HelmError

_FIRST_COMMANDS = [
    "tenant add alpha",
    "tenant add beta",
    f"put hello.txt --token alpha@{ADMIN_TOKEN}",
    "init prod --port 7411 --tenant alpha --tenant beta",
]
"""They prepare what the guides' commands use."""
_LAST_COMMANDS = [
    "put hello.txt --namespace copies --replicas 3",
    *(
        f"namespace update chat --json {flags}"
        for flags in (
            "--idle-ttl 30m",
            "--ttl 1h",
            "--member-replicas 3 --host-lease 1h",
            "--locality host --prefer-latency",
            "--locality auto --prefer-cost",
            "--locality spread --replicas 3",
            "--locality local",
            "--locality writer",
            "--locality host --member-replicas 2",
        )
    ),
    "namespace show chat --json",
    f"plan {inputs.MODELS}/deepseek-v3.json --gpu h200 --host-disk 16TiB --json",
    f"plan {inputs.MODELS}/llama-3-70b.json --host-memory 0 --node-memory 640Mi --json",
]
_RUN = re.compile(
    r"analyze \S+$|autoscale (status|reset)|backup|certs|chaos list|edges|explain|get|health --"
    r"|init|lookup|named|namespace|plan examples|prices|put|quota|restore|shards list|status"
    r"|tenant|usage|version"
)
"""The others run until they are stopped, download something or need more nodes. They are parsed."""
_NOT_RUN = re.compile(r" /|--endpoint|--token |--replace-tenants")
"""These use files or clusters outside the test, or lock the test out."""

_SETTINGS = [("host", 'memory = "256GiB"\nmemory_limit = "277GiB"\n')]
_HOSTS = {"host.nodeSelector": {"gpu": "true"}}
_LARGE_HOSTS = _HOSTS | {"host.resources.limits.memory": "512Gi"}
_VALUES = {
    "no values": {},
    "hosts": _HOSTS,
    "every component": {
        "edge.enabled": True,
        "autoscaler.enabled": True,
        "node.coldTier.enabled": True,
    },
    **{
        f"a request of {size}": _HOSTS | {"node.resources.requests.memory": size}
        for size in ("4Gi", "12Gi")
    },
    "small members": _HOSTS
    | {"node.resources.limits.memory": "2Gi", "node.settings.pinned_max": "512MiB"},
    "own certificates": _HOSTS
    | {
        "edge.enabled": True,
        "tls.mode": "existing",
        "tls.existing": {"nodeSecret": "n", "clientSecret": "c"},
    },
    "own variables": _HOSTS
    | {
        "node.extraEnv": [{"name": "KVORUM_NODE_PINNED_MAX", "value": "256MiB"}],
        "host.extraEnv": [{"name": "KVORUM_NODE_JOIN", "value": "members:7411"}],
    },
    "own volume": _HOSTS | {"host.extraVolumes": [{"name": "host", "emptyDir": {}}]},
    "a long drain": _HOSTS | {"host.settings.drain_s": "30m"},
}
_PRESETS = ("", "values-dev.yaml", "values-gpu-hosts.yaml", "values-host-nodes.yaml")


def _guides(source):
    paths = [source / "README.md", *sorted(source.glob("docs/guides/*.md"))]
    return {path.name: path.read_text() for path in paths}


def _documented_commands(source):
    for text in _guides(source).values():
        for line in re.findall(
            r"(?m)^ *(?:\$ |kubectl exec \S+ -- )?kvorum (.*)", text.replace("\\\n", "")
        ):
            command = re.split(r" +(?:#|\|\|?|&&?|2?>)", line)[0]
            if "$" not in command:
                yield shlex.join(shlex.split(command))


def _run(command):
    return subprocess.run(
        [sys.executable, "-m", "kvorum.cli.main", *shlex.split(command)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def _commands(release, source, directory):
    """Return the commands that succeeded, and the values that `kvorum plan` printed."""
    documented = [
        one for one in _documented_commands(source) if _RUN.match(one) and not _NOT_RUN.search(one)
    ]
    commands = dict.fromkeys([*_FIRST_COMMANDS, *documented, *_LAST_COMMANDS])
    succeeded, planned = [], {}
    with inputs.site(directory, release):
        # A namespace is deleted last, because other commands use it.
        for command in sorted(commands, key=lambda one: one.startswith("namespace delete")):
            done = _run(command)
            if done.returncode:
                sys.stderr.write(f"left out: {command}: {(done.stderr or done.stdout)[:200]}\n")
                continue
            output = json.loads(done.stdout) if "--json" in command else {}
            succeeded.append({"command": command, "policy": output.get("policy")})
            if values := output.get("helm_values"):
                planned[command] = values | (_HOSTS if "host" in values else {})
    return succeeded, planned


def _settings(source):
    guides = _guides(source)
    files = []
    for name, program in (("disks.md", "node"), ("autoscaling.md", "autoscale")):
        files += [(program, text) for text in re.findall(r"(?ms)^```toml\n(.*?)^```", guides[name])]
    for program, text in [*files, *_SETTINGS]:
        yield {"program": program, "text": text}


def _documented_values(source, chart):
    keys = yaml.safe_load((chart / "values.yaml").read_text()).keys()
    for name, text in _guides(source).items():
        examples = re.findall(r"(?ms)^(?:```yaml|cat >values.yaml <<EOF)\n(.*?)^(?:```|EOF)$", text)
        for number, example in enumerate(examples):
            with contextlib.suppress(yaml.YAMLError):
                values = yaml.safe_load(example.replace("$TAG", "1"))
                if isinstance(values, dict) and values.keys() <= keys:
                    yield f"{name}, example {number}", values


def _at_the_limit(chart, preset, component):
    """Yield values with about the largest arena that the chart accepts."""
    base = _LARGE_HOSTS if "host-nodes" in str(preset) else {}
    try:
        inputs.rendered_nodes(chart, preset, base | {f"{component}.settings.memory": "1Ti"})
    except HelmError as error:
        if found := re.search(r"leaves room for (\d+)Mi", str(error)):
            largest_mib = int(found[1])
            for name, mib in (
                ("memory", largest_mib),
                ("memory", largest_mib * 99 // 100),
                ("pinned_max", largest_mib),
            ):
                yield (
                    f"{component} with {name} of {mib}Mi",
                    base | {f"{component}.settings.{name}": f"{mib}Mi"},
                )


def _values(source, chart, planned):
    examples = _VALUES | dict(_documented_values(source, chart)) | planned
    for name in _PRESETS:
        preset = name and chart / name
        limits = [one for kind in ("node", "host") for one in _at_the_limit(chart, preset, kind)]
        for title, values in (examples | dict(limits)).items():
            names_hosts = any(key.partition(".")[0] == "host" for key in values)
            if names_hosts != ("host-nodes" in name) or ("dev" in name and values):
                continue
            with contextlib.suppress(HelmError):  # the case is for another preset
                nodes = inputs.rendered_nodes(chart, preset, values)
                yield {"name": title, "preset": name, "values": values, "nodes": nodes}


def _write(path, cases):
    path.write_text("".join(f"{json.dumps(case)}\n" for case in cases))


def write(target, release, source):
    target.mkdir(exist_ok=True)
    chart = source / "deploy/helm/kvorum"
    with tempfile.TemporaryDirectory() as directory:
        commands, planned = _commands(release, source, Path(directory))
    _write(target / "commands.jsonl", commands)
    _write(target / "documented.jsonl", dict.fromkeys(_documented_commands(source)))
    _write(target / "settings.jsonl", _settings(source))
    _write(target / "values.jsonl", _values(source, chart, planned))
    for path in chart.glob("values*.yaml"):
        shutil.copy(path, target)
