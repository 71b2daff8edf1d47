"""A token file that cannot be read is a typed error, which the reloader survives."""

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.peer_token import token_reader


@pytest.mark.parametrize("is_cluster_file", [False, True])
def test_deleted_token_file_raises_a_typed_error(tmp_path, is_cluster_file) -> None:
    path = tmp_path / "file"
    path.touch()
    config = NodeConfig(name="n", peer_token_file="" if is_cluster_file else str(path))
    read = token_reader(config, path)
    path.unlink()
    with pytest.raises(InvalidArgumentError, match="cannot read"):
        read()
