"""The vLLM connector without vLLM, on the shared cluster."""

import pytest

from kvorum.client.engines.vllm.formats import row_names
from tests.integration.vllm.time_limits import (  # noqa: F401  # fixtures
    long_load_limit,
    long_time_limits,
)


@pytest.fixture
def short_packs(monkeypatch):
    """Make packs as long as blocks, so that a test expects the same of both formats."""
    monkeypatch.setattr(row_names, "_LONG_PACK_TOKENS", 128)
