"""The chart's generated files and the image's file list are current. These need no helm."""

from __future__ import annotations

import re
import runpy
import ssl
import sysconfig
import tomllib

import pytest
import yaml

from deploy.helm import generate

ROOT = generate.DEPLOY.parent
CHECK_BASE = "deploy/docker/check_base.py"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_the_versions_schema_alerts_and_dashboards_are_current():
    paths = [generate.CHART / "Chart.yaml", generate.CHART / "values.schema.json"]
    paths += (generate.CHART / "files").rglob("*.*")
    assert {path: path.read_text() for path in paths} == generate.render(), "run `make docs`"


@pytest.mark.parametrize(
    ("version", "semver"),
    [("1.2.3", "1.2.3"), ("1.2.3.dev0", "1.2.3-dev.0"), ("1.2.3rc4", "1.2.3-rc.4")],
)
def test_the_chart_version_is_semver_and_the_default_image_tag_is_the_version(version, semver):
    chart = yaml.safe_load(generate.chart(version))
    assert (chart["version"], chart["appVersion"]) == (semver, version)


def test_the_image_is_built_from_every_source_root_and_nothing_else():
    included = re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    packages = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    files = ["LICENSE", "README.md", "pyproject.toml", "requirements.lock"]
    assert included == [*files, *packages, "native/build.py", "native/src", CHECK_BASE]


def test_the_image_is_not_built_on_an_old_openssl_or_an_unoptimized_python(monkeypatch):
    def check(openssl, flags):
        monkeypatch.setattr(ssl, "OPENSSL_VERSION_INFO", openssl)
        monkeypatch.setattr(sysconfig, "get_config_var", lambda _: flags)
        runpy.run_path(str(ROOT / CHECK_BASE))

    optimized = "'--enable-optimizations' '--with-lto'"
    check((3, 5, 0, 1, 0), optimized)
    check((4, 0, 0, 0, 0), optimized)
    with pytest.raises(SystemExit, match=r"expected OpenSSL 3\.5"):
        check((3, 0, 0, 19, 0), optimized)
    with pytest.raises(SystemExit, match="without --with-lto"):
        check((3, 5, 0, 1, 0), "'--enable-optimizations'")


def test_the_extras_of_the_image_are_pinned_and_have_no_torch():
    (extras,) = re.findall(r"ARG EXTRAS=(.+)", (ROOT / "deploy/docker/Dockerfile").read_text())
    optional = PROJECT["project"]["optional-dependencies"]
    needed = {re.split(r"[^\w-]", one)[0] for name in extras.split(",") for one in optional[name]}
    pinned = re.findall(r"^(\S+)==", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    assert "lightkube" in needed
    assert needed <= set(pinned) - {"torch"}
