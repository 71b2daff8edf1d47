"""What an image name of a cluster stands for: a built image, or the checkout."""

from __future__ import annotations

import compileall
import json
import signal
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.k8s.sandbox import ROOT, STATE, run

_SYSTEM = ("/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/ssl/certs")


@dataclass(frozen=True)
class Image:
    """The files and the configuration of an image.

    Attributes:
        root: the directory with its files, if it has one.
        host_paths: the files of this machine that it has, at the same paths.
    """

    entrypoint: list[str]
    arguments: list[str]
    user: int
    group: int
    workdir: str
    stop_signal: signal.Signals
    environment: dict[str, str]
    root: Path | None = None
    host_paths: tuple[str, ...] = ()

    def mount_root(self) -> Path:
        """Return a new root for one container. What it writes there does not reach the image."""
        folder = Path(tempfile.mkdtemp(prefix="root-", dir=STATE))
        upper, work, merged = (folder / name for name in ("upper", "work", "merged"))
        for directory in (upper, work, merged):
            directory.mkdir()
            directory.chmod(0o755)
        layers = f"lowerdir={self.root},upperdir={upper},workdir={work}"
        run("mount", "--types=overlay", f"--options={layers}", "overlay", merged)
        return merged


def built(folder: Path) -> Image:
    """Return the image that `image_build` has unpacked."""
    config = json.loads((folder / "config.json").read_text())
    user, group = map(int, config["User"].split(":"))
    return Image(
        entrypoint=config["Entrypoint"],
        arguments=config["Cmd"],
        user=user,
        group=group,
        workdir=config["WorkingDir"],
        stop_signal=signal.Signals[config["StopSignal"]],
        environment=dict(pair.split("=", 1) for pair in config["Env"]),
        root=folder / "root",
    )


def checkout() -> Image:
    """Return this interpreter, its packages and the host's /usr, set up as in the Dockerfile."""
    # A container cannot write byte code. Caching it halves a node's start-up time.
    for package in ROOT.glob("*/kvorum"):
        compileall.compile_dir(package, quiet=2)
    dockerfile = (ROOT / "deploy" / "docker" / "Dockerfile").read_text(encoding="utf-8")
    last_stage = [line.partition(" ") for line in dockerfile.rpartition("\nFROM ")[2].splitlines()]
    instructions = {name: argument for name, _, argument in last_stage}
    user, group = map(int, instructions["USER"].split(":"))
    environment = dict(pair.split("=", 1) for pair in instructions["ENV"].split())
    python = sorted({sys.base_prefix, sys.prefix, *sys.path} - {"", str(ROOT)})
    return Image(
        entrypoint=json.loads(instructions["ENTRYPOINT"]),
        arguments=json.loads(instructions["CMD"]),
        user=user,
        group=group,
        workdir=instructions["WORKDIR"],
        stop_signal=signal.Signals[instructions["STOPSIGNAL"]],
        environment=environment | {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin"},
        host_paths=(*_SYSTEM, *python),
    )
