"""Builds the image with `make image` and no registry, and unpacks it for the test kubelet.

The base is Debian with its own Python, from debootstrap. It is kept until its packages here change,
and the image until one of its sources does.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

from tests.k8s import sandbox
from tests.k8s.sandbox import ROOT

PROGRAMS = {"buildah": "buildah", "debootstrap": "debootstrap", "make": "make"}
"""The Debian package of each program that a build needs."""
CACHE = Path(sys.prefix, "image")
UNPACKED = CACHE / "unpacked"
"""Has the image's files in `root`, and its configuration in `config.json`."""
RELEASED = CACHE / "released"
"""The same for the image of the last release."""

_SUITE = "trixie"
_PACKAGES = "ca-certificates,python-is-python3,python3-dev,python3-pip,python3-venv"
_PATH = "/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"
_NOT_IN_BASE = (
    *("dev/*", "var/cache/apt/archives/*.deb"),
    # These name the machine or its mirror.
    *("etc/apt/sources.list", "etc/hostname", "etc/resolv.conf"),
    *("var/lib/apt/lists/*", "var/log/bootstrap.log"),
)
_BASE, _IMAGE = "localhost/base", "localhost/kvorum"
_TIMEOUT_S = 3_600.0
_AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"


def build(source: Path = ROOT, target: Path = UNPACKED) -> None:
    """Bring the image in `target` up to date with a source tree, using that tree's Dockerfile."""
    base = CACHE / f"base-{hashlib.sha256(f'{_SUITE} {_PACKAGES}'.encode()).hexdigest()[:8]}.tar"
    stamp, digest = target / "sources", f"{base.name} {sources_digest(source)}"
    if base.exists() and stamp.exists() and stamp.read_text() == digest:
        return
    mirror = _mirror()
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    with tempfile.TemporaryDirectory(prefix="kvorum-image-") as name:
        if not base.exists():
            sys.stderr.write(f"making the image's base with debootstrap, once: {base}\n")
            _bootstrap(base, mirror, Path(name))
        sys.stderr.write(f"building the image of {source}\n")
        _build_and_unpack(source, target, base, mirror, Path(name))
    stamp.write_text(digest)


def sources_digest(root: Path) -> str:
    """Return a hash of the files that .dockerignore selects, and of the build's own files."""
    selected = re.findall(r"^!(.+)", (root / ".dockerignore").read_text(), re.MULTILINE)
    digest = hashlib.sha256()
    for name in (*selected, "deploy/docker"):
        for path in (root / name, *sorted((root / name).rglob("*"))):
            if path.is_file() and path.suffix not in (".pyc", ".so"):
                digest.update(f"\0{path.relative_to(root)}\0".encode() + path.read_bytes())
    return digest.hexdigest()


def _mirror() -> str:
    if mirror := os.environ.get("DEBIAN_MIRROR"):
        return mirror
    if shutil.which("apt-get"):
        listed = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
        if mirrors := [uri for uri in listed.split() if uri.startswith(("http:", "https:"))]:
            return mirrors[0]
    raise sandbox.UnsupportedHostError(
        "apt knows no mirror of Debian: run `apt-get update`, or set DEBIAN_MIRROR to a URL"
    )


def _bootstrap(archive: Path, mirror: str, scratch: Path) -> None:
    root, partial = scratch / "base", archive.with_suffix(".partial")
    # In namespaces, so that an interrupted run leaves nothing mounted in the directory.
    isolated = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    options = ("--variant=minbase", "--force-check-gpg", f"--include={_PACKAGES}")
    _run(*isolated, "debootstrap", *options, _SUITE, root, mirror)
    excluded = [f"--exclude=./{pattern}" for pattern in _NOT_IN_BASE]
    _run("tar", "--create", f"--file={partial}", f"--directory={root}", *excluded, ".")
    partial.rename(archive)
    shutil.rmtree(root)


def _build_and_unpack(source: Path, target: Path, base: Path, mirror: str, scratch: Path) -> None:
    # The storage is the build's own, so the user's images are untouched. vfs works everywhere.
    storage = [f"--root={scratch}/storage", f"--runroot={scratch}/run", "--storage-driver=vfs"]

    def buildah(*arguments: str | Path) -> str:
        return _run("buildah", *storage, *arguments).strip()

    container = buildah("from", "scratch")
    buildah("add", container, base, "/")
    buildah("config", f"--env=PATH={_PATH}", container)
    buildah("commit", "--rm", container, _BASE)
    sources = scratch / "mirror.list"
    sources.write_text(f"deb {mirror} {_SUITE} main\n")
    flags = [*storage, "--pull-never", f"--volume={sources}:/etc/apt/sources.list.d/mirror.list:ro"]
    if Path(_AUTHORITIES).exists():  # for a mirror with a private CA
        flags.append(f"--volume={_AUTHORITIES}:{_AUTHORITIES}:ro")
    variables = [f"IMAGE={_IMAGE}", f"BASE={_BASE}", f"ARGS={shlex.join(flags)}"]
    _run("make", f"--directory={source}", "image", "BUILDER=buildah", *variables)
    config = json.loads(buildah("inspect", "--type=image", _IMAGE))["OCIv1"]["config"]
    (target / "config.json").write_text(json.dumps(config))
    files = buildah("mount", buildah("from", "--pull-never", _IMAGE))
    _run("mv", files, target / "root")


def _run(*command: str | Path) -> str:
    return sandbox.run("env", f"PATH={sandbox.search_path()}", *command, timeout_s=_TIMEOUT_S)
