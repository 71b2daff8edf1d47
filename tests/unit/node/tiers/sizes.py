"""The size of a running cold tier's files."""

import contextlib


def file_bytes(directory):
    total = 0
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):  # the tier's thread has just removed it
            total += path.stat().st_size
    return total
