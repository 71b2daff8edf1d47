"""The package of the vLLM connector imports vLLM only for `KvorumConnector`."""

import pytest

from kvorum.client.engines import vllm as package
from kvorum.client.engines.vllm.engine import releases
from kvorum.core.errors import InvalidArgumentError


def test_an_unsupported_release_is_refused_before_the_connector_is_imported(monkeypatch):
    monkeypatch.setattr(releases, "version", lambda: "0.30.0")
    with pytest.raises(InvalidArgumentError, match=r"vLLM 0\.30\.0: it is too old"):
        _ = package.KvorumConnector


def test_an_unknown_name_is_an_attribute_error():
    assert not hasattr(package, "Connector")
