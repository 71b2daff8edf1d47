"""Secrets stay out of reprs, which end up in logs and tracebacks."""

from __future__ import annotations

from kvorum.client import Tls
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.integration.support.values import OPAQUE


def test_metadata_repr_hides_the_key_salt() -> None:
    meta = ClusterMetadata(
        map=ClusterMap("c", 1, (Member("n", "a", 0, "127.0.0.1:1"),), SlotMap.even(1)),
        map_digest=bytes(32),
        zone="a",
        namespace="n",
        fingerprint=OPAQUE,
        fingerprint_digest=OPAQUE.digest(),
        salt=b"the salt of a tenant".ljust(32),
        replicas=1,
    )
    assert "the salt" not in repr(meta)
    assert "namespace='n'" in repr(meta)


def test_tls_repr_hides_the_private_key() -> None:
    assert "a key" not in repr(Tls(cert=b"a certificate", key=b"a key"))
