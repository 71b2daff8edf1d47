"""Acts as another user of the machine, which needs root but no Python that this user can run."""

import os
from contextlib import contextmanager

import pytest

STRANGER = 54_321
"""A user id without an account."""

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@contextmanager
def as_user(uid):
    """Make `uid` the owner of the sockets that any thread creates meanwhile; None for no change.

    Keep the block short: that user may be unable to import a module.
    """
    own = os.geteuid()
    os.seteuid(own if uid is None else uid)
    try:
        yield
    finally:
        os.seteuid(own)
