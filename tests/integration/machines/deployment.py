"""Runs the commands of the guide to systemd, up to that of the engine."""

import shutil

from tests.integration.machines.containers import guide_commands

GPU_HOSTS = ("gpu-1", "gpu-2", "gpu-3")
(OPERATOR_COMMANDS,) = guide_commands("systemd.md", "On your own machine")
(HOST_COMMANDS,) = guide_commands("systemd.md", "On each GPU host")
(CHECK_COMMANDS,) = guide_commands("systemd.md", "Check it")


def give_wheel(machine, wheel):
    shutil.copy(wheel, machine.path(f"/mnt/inbox/{machine.name}"))


def deploy(site, wheel):
    assert len(OPERATOR_COMMANDS) <= 3
    assert len(HOST_COMMANDS) <= 3
    give_wheel(site["operator"], wheel)
    site["operator"].run("\n".join(OPERATOR_COMMANDS))
    for name in GPU_HOSTS:
        site[name].run("\n".join(HOST_COMMANDS[:-1]))
    site["operator"].run("\n".join(CHECK_COMMANDS[:2]))
