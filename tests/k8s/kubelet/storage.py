"""Provisions persistent volumes: zonal ones by default, and host-local ones."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Mapping
from pathlib import Path

from tests.k8s.api import Api, ApiError, Object, key
from tests.k8s.kubelet.hosts import HOST_LABEL, ZONE_LABEL, Host
from tests.k8s.kubelet.spec import quantity
from tests.k8s.sandbox import STATE, run

_PROVISIONER = "test.kvorum.io/tmpfs"
_DEFAULT_CLASS = "standard"
_TOPOLOGY = {_DEFAULT_CLASS: ZONE_LABEL, "local-nvme": HOST_LABEL}
"""By storage class, the label that is equal on all Nodes that can attach a volume."""
_VOLUMES = "/api/v1/persistentvolumes"


def mount_tmpfs(path: Path, size: str, mode: int) -> None:
    path.mkdir(parents=True)
    options = f"size={int(quantity(size))},mode={mode:o}"
    run("mount", "-t", "tmpfs", "-o", options, "tmpfs", path)


def host_path(host: str, path: str) -> Path:
    """Return where a path of a Node is."""
    return STATE / "hosts" / host / path.lstrip("/")


class Provisioner:
    """Each volume is a file system of the requested size, which one pod can use at a time."""

    def __init__(self, api: Api, hosts: Mapping[str, Host]) -> None:
        self._api = api
        self._hosts = hosts
        self._attachments: dict[str, threading.Lock] = {}
        for name in _TOPOLOGY:
            is_default = str(name == _DEFAULT_CLASS).lower()
            annotations = {"storageclass.kubernetes.io/is-default-class": is_default}
            api.create(
                "/apis/storage.k8s.io/v1/storageclasses",
                {
                    "metadata": {"name": name, "annotations": annotations},
                    "provisioner": _PROVISIONER,
                    "volumeBindingMode": "WaitForFirstConsumer",
                },
            )

    def attach(self, volume: str) -> Path | None:
        """Return a volume's directory, or None while another pod uses it."""
        return _path(volume) if self._attachments[volume].acquire(blocking=False) else None

    def detach(self, volume: str) -> None:
        self._attachments[volume].release()

    def on_claim(self, claim: Object, is_deleted: bool) -> None:
        metadata, spec = claim["metadata"], claim["spec"]
        volume = f"pvc-{metadata['uid']}"
        node = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        if is_deleted:
            with contextlib.suppress(ApiError):  # the claim may never have had a volume
                self._api.delete(f"{_VOLUMES}/{volume}")
        elif node and volume not in self._attachments:
            self._attachments[volume] = threading.Lock()
            size = spec["resources"]["requests"]["storage"]
            mount_tmpfs(_path(volume), size, 0o755)
            (_path(volume) / "lost+found").mkdir(0o700)  # as on a new ext4 disk
            namespace, name = key(claim)
            label = _TOPOLOGY[spec["storageClassName"]]
            nearby = {"key": label, "operator": "In", "values": [self._hosts[node].labels[label]]}
            volume_spec = {
                "capacity": {"storage": size},
                "accessModes": spec["accessModes"],
                "storageClassName": spec["storageClassName"],
                "claimRef": {"namespace": namespace, "name": name, "uid": metadata["uid"]},
                "hostPath": {"path": str(_path(volume))},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [nearby]}]}
                },
            }
            self._api.create(_VOLUMES, {"metadata": {"name": volume}, "spec": volume_spec})


def _path(volume: str) -> Path:
    return STATE / "volumes" / volume
