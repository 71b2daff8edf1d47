"""A backup that does not fit a cluster is refused before anything is written."""

from __future__ import annotations

import pytest

from kvorum.tools.backup.restore import check_compatible
from kvorum.tools.errors import ConflictError
from kvorum.v1.backup_pb2 import Catalog


def catalog(tenant: str, sha256: str, model: str = "m", key_check: bytes = b"k") -> Catalog:
    made = Catalog(key_check=key_check)
    made.tenants.add(principal=tenant).tokens.add(sha256=sha256)
    namespace = made.namespaces.add().namespace
    namespace.tenant, namespace.name, namespace.fingerprint.model = tenant, "n", model
    return made


@pytest.mark.parametrize(
    ("saved", "current", "reason"),
    [
        (catalog("t", "1"), catalog("t", "1", key_check=b"other"), "another key_secret"),
        (catalog("t", "1"), catalog("t", "1", model="other"), "another fingerprint"),
        (catalog("default", "1"), catalog("default", ""), "needs a token in the backup"),
        (Catalog(protocol_level=1), Catalog(), "protocol level 1"),
        (catalog("default", ""), catalog("t", "1"), "no token for tenant default"),
    ],
)
def test_incompatible_backup_is_rejected_with_the_reason(
    saved: Catalog, current: Catalog, reason: str
) -> None:
    check_compatible(saved, saved)
    with pytest.raises(ConflictError, match=reason):
        check_compatible(saved, current)
