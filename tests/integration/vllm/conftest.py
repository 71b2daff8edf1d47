"""The vLLM connector without vLLM, on the shared cluster."""

from tests.integration.vllm.time_limits import (  # noqa: F401  # fixtures
    long_load_limit,
    long_time_limits,
)
