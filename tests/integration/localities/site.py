"""Clients of one locality in the shared cluster."""

import secrets
from contextlib import ExitStack

from kvorum.client import Client, ClientSettings, NamespacePolicy
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.values import TENSORS


class Site(ExitStack):
    """Opens a test's clients, and closes them. They share a new namespace unless they name one."""

    def __init__(self, cluster, locality):
        super().__init__()
        self.cluster = cluster
        self.endpoints = cluster.endpoints
        self.locality = locality
        self.namespace = f"kv-{secrets.token_hex(4)}"

    def host(self, zone):
        """Return a zone's host node. A client that names none, as in `PromptStore`, gets host-0."""
        if self.locality != "host":
            return ""
        return "host-1" if zone == "a" else "host-0"

    def options(self, fingerprint=TENSORS, *, zone="a", policy=None, settings=None, **others):
        """Return a client's arguments. `policy` and `settings` are dictionaries."""
        policy = {"locality": self.locality, **(policy or {})}
        if self.locality != "spread":
            policy["replicas"] = 1
        timeouts = {"lookup_budget_s": TIMEOUT_S, "call_deadline_s": TIMEOUT_S, "stall_s": 10.0}
        return {
            "endpoints": self.endpoints,
            "namespace": self.namespace,
            "fingerprint": fingerprint,
            "zone": zone,
            "policy": NamespacePolicy(**policy),
            "settings": ClientSettings(host=self.host(zone), **timeouts | (settings or {})),
        } | others

    def client(self, fingerprint=TENSORS, *, zone="a", **options):
        """Return a connected client; see `options`."""
        client = Client(**self.options(fingerprint, zone=zone, **options))
        self.callback(client.close)
        client.connect(TIMEOUT_S)
        self.check_route(client, zone)
        return client

    def check_route(self, client, zone):
        """A client without a host node would pass most tests on the members."""
        meta = client.core.operations.meta
        assert (meta.home.name if meta.home else "") == self.host(zone)
        assert meta.local == (self.locality == "local")
