"""The names that conda-forge's Pythons lack, because they are built with old Linux headers."""

import os

MISSING_NAMES = {
    "fcntl": (
        *("F_ADD_SEALS", "F_GET_SEALS"),
        *("F_SEAL_GROW", "F_SEAL_SEAL", "F_SEAL_SHRINK", "F_SEAL_WRITE"),
    ),
    "mmap": ("MADV_FREE",),
    "os": (
        *("MFD_ALLOW_SEALING", "MFD_CLOEXEC", "memfd_create"),
        *("P_PIDFD", "copy_file_range", "pidfd_open"),
        *("RWF_APPEND", "RWF_DSYNC", "RWF_HIPRI", "RWF_NOWAIT", "RWF_SYNC"),
    ),
    "select": ("EPOLLEXCLUSIVE",),
    "signal": ("pidfd_send_signal",),
    "socket": (
        *("IPPROTO_MPTCP", "IPV6_DONTFRAG", "IPV6_PATHMTU", "IPV6_RECVPATHMTU"),
        *("SO_INCOMING_CPU", "TCP_NOTSENT_LOWAT"),
    ),
}


def remove_missing_names(monkeypatch, directory):
    """Remove the names from this process, and from the Python processes that it starts."""
    lines = []
    for module, names in MISSING_NAMES.items():
        lines.append(f"import {module}")
        for name in names:
            monkeypatch.delattr(f"{module}.{name}", raising=False)
            lines.append(f"vars({module}).pop({name!r}, None)")
    (directory / "sitecustomize.py").write_text("\n".join(lines))
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
