"""A host node gives up its state only for a cluster that replaces its own."""

from dataclasses import replace

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import SECRET_BYTES
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.state import ClusterState
from kvorum.node.host.state import claim_state
from kvorum.placement.cluster_file import ClusterFile


def cluster(name, secret):
    file = ClusterFile.local(
        1, 1, [7411], key_secret=secret * SECRET_BYTES, peer_token="p" * 48, admin_token="a" * 48
    )
    return ClusterState(file, replace(file.map, cluster=name)).redacted()


@pytest.fixture
def config(tmp_path):
    """That of a host with pins of the cluster `prod`."""
    config = NodeConfig(name="host", state_dir=str(tmp_path), cold_dir="/drive", cold_max=1 << 30)
    claim_state(config, cluster("prod", b"1"))
    (tmp_path / "pins").touch()
    return config


def test_a_cluster_with_another_name_is_refused_unless_the_drives_are_discarded(config, tmp_path):
    with pytest.raises(InvalidArgumentError, match="cluster prod, not staging"):
        claim_state(config, cluster("staging", b"2"))
    assert (tmp_path / "pins").exists()
    claim_state(replace(config, discard_drives=True), cluster("staging", b"2"))
    assert not (tmp_path / "pins").exists()


def test_a_cluster_that_was_rebuilt_with_new_secrets_needs_no_confirmation(config, tmp_path):
    claim_state(config, cluster("prod", b"2"))
    assert not (tmp_path / "pins").exists()
