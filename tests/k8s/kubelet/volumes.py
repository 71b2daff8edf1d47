"""Prepares the volumes of one pod, with the owners and modes that a real kubelet gives them."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from pathlib import Path

from tests.k8s.api import Api, Object, key
from tests.k8s.kubelet import spec
from tests.k8s.kubelet.storage import Provisioner, host_path, mount_tmpfs

Files = dict[str, tuple[bytes, int]]
"""Contents and mode by relative path."""


class Volumes:
    """The directories of a pod's volumes.

    Attributes:
        paths: the directory of each volume, by name.
        read_only: the volumes that are projections of API objects.
    """

    def __init__(
        self, pod: Object, folder: Path, api: Api, lookup: spec.Lookup, provisioner: Provisioner
    ) -> None:
        self.paths: dict[str, Path] = {}
        self._pod = pod
        self._folder = folder
        self._api = api
        self._lookup = lookup
        self._provisioner = provisioner
        self._group: int | None = pod["spec"]["securityContext"].get("fsGroup")
        self._attached: list[str] = []
        self._written: dict[str, Files] = {}
        self._token, self._token_due_s = b"", 0.0

    @property
    def read_only(self) -> set[str]:
        return set(self._written)

    def sync(self) -> None:
        """Create the missing volumes and update the projected ones.

        Raises:
            MissingObjectError: a volume is not available yet.
        """
        for volume in self._pod["spec"].get("volumes", []):
            name = volume["name"]
            if "hostPath" in volume:
                self.paths[name] = self._on_host(volume["hostPath"])
            elif "emptyDir" not in volume and "persistentVolumeClaim" not in volume:
                self._project(name, self._files(volume))
            elif name not in self.paths:
                self.paths[name] = self._writable(volume)

    def release(self) -> None:
        while self._attached:
            self._provisioner.detach(self._attached.pop())

    def _on_host(self, source: Object) -> Path:
        """Return a directory of the Node. It belongs to root, whatever the pod's fsGroup is."""
        path = host_path(self._pod["spec"]["nodeName"], source["path"])
        if source["type"] == "DirectoryOrCreate":
            path.mkdir(0o755, parents=True, exist_ok=True)
        if not path.is_dir():
            raise spec.MissingObjectError(f"{source['path']} is not a directory")
        return path

    def _writable(self, volume: Object) -> Path:
        if "emptyDir" in volume:
            path = self._folder / volume["name"]
            mount_tmpfs(path, volume["emptyDir"].get("sizeLimit", "1Gi"), 0o777)
        else:
            claims = f"/api/v1/namespaces/{key(self._pod)[0]}/persistentvolumeclaims"
            claim = self._api.get(f"{claims}/{volume['persistentVolumeClaim']['claimName']}")
            name = claim["spec"].get("volumeName")
            path = name and self._provisioner.attach(name)
            if not path:
                raise spec.MissingObjectError(f"the volume of {key(claim)[1]} is not available")
            self._attached.append(name)
        policy = self._pod["spec"]["securityContext"].get("fsGroupChangePolicy")
        is_skipped = policy == "OnRootMismatch" and path.stat().st_gid == self._group
        if self._group is not None and not is_skipped:
            for entry in (path, *path.rglob("*")):
                os.chown(entry, -1, self._group)
                entry.chmod(entry.stat().st_mode | (0o2770 if entry.is_dir() else 0o660))
        return path

    def _files(self, volume: Object) -> Files:
        (kind,) = volume.keys() - {"name"}
        mode = volume[kind]["defaultMode"]
        sources = volume[kind]["sources"] if kind == "projected" else [{kind: volume[kind]}]
        files: Files = {}
        for source in sources:
            files |= self._source_files(*next(iter(source.items())), mode)
        return files

    def _source_files(self, kind: str, source: Object, mode: int) -> Files:
        if kind == "serviceAccountToken":
            return {source["path"]: (self._account_token(source["expirationSeconds"]), mode)}
        if kind == "downwardAPI":
            return {
                item["path"]: (spec.downward(self._pod, item).encode(), item.get("mode", mode))
                for item in source["items"]
            }
        name, optional = source.get("secretName") or source["name"], source.get("optional", False)
        data = spec.data(self._lookup, kind, name, optional=optional)
        items = source.get("items") or [{"key": each, "path": each} for each in data]
        if not optional and (missing := {item["key"] for item in items} - data.keys()):
            raise spec.MissingObjectError(f'{kind} "{name}" lacks the keys {sorted(missing)}')
        return {
            item["path"]: (data[item["key"]], item.get("mode", mode))
            for item in items
            if item["key"] in data
        }

    def _account_token(self, lifetime_s: int) -> bytes:
        if time.monotonic() >= self._token_due_s:
            (namespace, name), uid = key(self._pod), self._pod["metadata"]["uid"]
            account = self._pod["spec"]["serviceAccountName"]
            bound = {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}
            response = self._api.create(
                f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token",
                {"spec": {"expirationSeconds": lifetime_s, "boundObjectRef": bound}},
            )
            self._token = response["status"]["token"].encode()
            self._token_due_s = time.monotonic() + 0.8 * lifetime_s
        return self._token

    def _project(self, name: str, files: Files) -> None:
        """Replace all files at once, by switching the link `..data`."""
        if self._written.get(name) == files:
            return
        root = self._folder / name
        root.mkdir(exist_ok=True)
        version = Path(tempfile.mkdtemp(prefix="..", dir=root))
        version.chmod(0o755)
        for relative, (contents, mode) in files.items():
            path = version / relative
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(contents)
            path.chmod(mode if self._group is None else mode | 0o440)
            os.chown(path, 0, self._group or 0)
        previous = (root / "..data").resolve() if name in self._written else None
        (root / "..data_tmp").symlink_to(version.name)
        (root / "..data_tmp").rename(root / "..data")
        for entry in version.iterdir():
            if not (root / entry.name).is_symlink():
                (root / entry.name).symlink_to(f"..data/{entry.name}")
        if previous:
            shutil.rmtree(previous)
        self.paths[name], self._written[name] = root, files
