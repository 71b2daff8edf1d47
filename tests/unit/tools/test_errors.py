"""Every error maps to its exit code."""

from __future__ import annotations

import pytest

from kvorum.core import errors
from kvorum.tools.errors import ExitCode, exit_code_for


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.InvalidArgumentError, ExitCode.USAGE),
        (errors.TooLargeError, ExitCode.USAGE),
        (errors.FingerprintError, ExitCode.USAGE),
        (errors.ChecksumError, ExitCode.FAILURE),
        (errors.UnauthenticatedError, ExitCode.FAILURE),
        (errors.PermissionDeniedError, ExitCode.FAILURE),
        (errors.NamespaceNotFoundError, ExitCode.NOT_FOUND),
        (errors.NamespaceConflictError, ExitCode.FAILURE),
        (errors.ProtocolVersionError, ExitCode.FAILURE),
        (errors.MapMismatchError, ExitCode.FAILURE),
        (errors.InternalError, ExitCode.FAILURE),
        (errors.DeadlineError, ExitCode.UNAVAILABLE),
        (errors.UnavailableError, ExitCode.UNAVAILABLE),
    ],
)
def test_errors_map_to_their_exit_codes(error: type[errors.KvorumError], code: ExitCode) -> None:
    assert exit_code_for(error("x")) is code


def test_exit_code_is_unavailable_exactly_for_retryable_errors() -> None:
    for cls in errors.ERROR_BY_CODE.values():
        assert (exit_code_for(cls("x")) is ExitCode.UNAVAILABLE) == cls.retryable
