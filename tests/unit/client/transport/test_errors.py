"""Which failures of a strong write are definite; everything else is unknown."""

from __future__ import annotations

import grpc
import grpc.aio
import pytest

from kvorum.client.transport.errors import bulk_write_error, grpc_write_error
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.v1.status import DETAILS_KEY


def rpc_error(
    code: grpc.StatusCode, details: str = "", *, typed: bool = False
) -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((DETAILS_KEY, b"x")) if typed else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=details)


@pytest.mark.parametrize("error", [OverloadedError("full"), InvalidArgumentError("bad")])
def test_a_typed_refusal_is_definite(error: KvorumError) -> None:
    cause = rpc_error(grpc.StatusCode.RESOURCE_EXHAUSTED, typed=True)
    assert grpc_write_error(error, cause, "n") is error


@pytest.mark.parametrize("error", [DeadlineError("late"), InternalError("defect")])
def test_deadline_or_internal_error_is_an_unknown_outcome(error: KvorumError) -> None:
    cause = rpc_error(grpc.StatusCode.INTERNAL, typed=True)
    assert isinstance(grpc_write_error(error, cause, "n"), OutcomeUnknownError)


def test_failure_to_connect_is_definite() -> None:
    error = UnavailableError("away")
    cause = rpc_error(grpc.StatusCode.UNAVAILABLE, "Failed to connect to remote host")
    assert grpc_write_error(error, cause, "n") is error


@pytest.mark.parametrize(
    "cause", [rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed"), TimeoutError(), None]
)
def test_broken_connection_is_an_unknown_outcome(cause: BaseException | None) -> None:
    assert isinstance(grpc_write_error(UnavailableError("broke"), cause, "n"), OutcomeUnknownError)


def test_unknown_outcome_from_the_node_is_passed_through() -> None:
    error = OutcomeUnknownError("no answer came")
    assert grpc_write_error(error, rpc_error(grpc.StatusCode.UNKNOWN, typed=True), "n") is error


def test_bulk_error_is_definite_only_if_the_node_rejected_the_write() -> None:
    full = OverloadedError("full")
    assert bulk_write_error(full, "n", is_node_error=True) is full
    assert isinstance(bulk_write_error(full, "n", is_node_error=False), OutcomeUnknownError)
    late = DeadlineError("late")
    assert isinstance(bulk_write_error(late, "n", is_node_error=True), OutcomeUnknownError)
