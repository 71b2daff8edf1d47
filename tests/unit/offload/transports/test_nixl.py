"""Inherited UCX variables that widen access are logged. NIXL is a mock, so nothing listens."""

from __future__ import annotations

import importlib.util
import sys
from unittest.mock import MagicMock

import pytest


@pytest.fixture
def transport(monkeypatch):
    monkeypatch.setitem(sys.modules, "nixl_cu12", MagicMock())
    for name in ("UCX_TLS", "UCX_NET_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    spec = importlib.util.find_spec("kvorum.offload.transports.nixl")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.NixlTransport()


@pytest.mark.parametrize(
    ("loopback", "variable", "warns"),
    [
        (False, "UCX_TLS=all", True),
        (False, "UCX_TLS=rc,tcp", True),
        (False, "UCX_TLS=^cuda_ipc", True),
        (False, "UCX_TLS=^sm,tcp", False),
        (False, "UCX_TLS=rc,sm", False),
        (False, "UCX_NET_DEVICES=all", False),
        (True, "UCX_NET_DEVICES=all", True),
        (True, "UCX_NET_DEVICES=lo,eth0", True),
        (True, "UCX_NET_DEVICES=lo", False),
        (True, "UCX_TLS=all", False),
    ],
)
def test_an_unsafe_override_is_logged(transport, monkeypatch, caplog, loopback, variable, warns):
    monkeypatch.setenv(*variable.split("="))
    transport.register([memoryview(bytearray(4))] * 2, loopback=loopback).close()
    transport.connect(bytes(16), loopback=loopback).close()
    assert [variable in message for message in caplog.messages] == [True] * 2 * warns
