"""`kvorum up --state-dir` starts again after accidents, or refuses and changes nothing."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvorum.node.control.cluster.incarnation import load_incarnation, save_incarnation
from tests.integration.cli.commands import call, command, environment
from tests.integration.cli.single_host import FIRST, OTHER, check, connect, fill, has, up
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_scratch_directory")]

STATE = Path("state")


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def refusal(*flags):
    before = files()
    refused = call("up", *flags)
    assert refused.code == 2
    assert files() == before
    return refused.err


def test_the_drive_of_another_cluster_is_emptied_only_on_request():
    with up(*FIRST) as running:
        fill(running)
    error = refusal("--state-dir", "other", *FIRST)
    assert f"another cluster, with state in {STATE.absolute()}" in error
    assert "--discard-drives" in error
    with up() as running:
        check(running)

    with up("--state-dir", "other", "--discard-drives", *FIRST):
        assert not list(Path("drive").rglob("*.seg"))


def test_a_moved_directory_keeps_the_disk_tier_inside_it():
    with up("--memory", "64MiB", "--disk", "256MiB", "--port", "0") as running:
        fill(running)
    STATE.rename("moved")
    with up("--state-dir", "moved") as running:
        check(running)
    assert not STATE.exists()


def test_empty_derived_files_lose_nothing():
    with up(*FIRST) as running:
        fill(running)
    (STATE / "host.toml").write_bytes(b"")
    assert "repeat the flags" in refusal("--state-dir", "state")

    derived = "host.token node.toml host/host host/cold_mounts host/cold_clusters host/incarnation"
    for name in (*derived.split(), "host/cursors", "../drive/kvorum/drive.id"):
        (STATE / name).write_bytes(b"")
    with up(*FIRST) as running:
        check(running)


def test_a_first_start_continues_after_a_kill_while_it_wrote_the_cluster_file():
    STATE.mkdir()
    (STATE / ".cluster.toml.0123456789ab").touch()
    with up(*FIRST) as running:
        fill(running)


def test_a_running_client_accepts_a_host_whose_earlier_run_had_a_clock_that_was_ahead():
    with up(*FIRST):
        pass
    ahead = load_incarnation(STATE / "host") + 10**9
    save_incarnation(STATE / "host", ahead)
    with up() as running:
        fill(running)
        client = connect(running)
        assert has(client, OTHER)
    with client:
        assert load_incarnation(STATE / "host") > ahead
        (STATE / "host/incarnation").unlink()
        with up():
            eventually(lambda: has(client, OTHER))


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("unshare"), reason="needs root")
@pytest.mark.parametrize(
    ("accident", "expected"),
    [
        ("cat /dev/zero >small/other", "ready: one host"),
        ("mount -o remount,ro small", "Read-only file system"),
    ],
    ids=["full", "read-only"],
)
def test_it_starts_on_a_full_disk_and_names_one_that_is_read_only(accident, expected):
    """Method: a copy of the state is on a small file system that only the command sees."""
    with up(*FIRST) as running:
        fill(running)
    for log in STATE.glob("*.log"):
        log.unlink()
    Path("small").mkdir()
    STATE.rename("copy")
    STATE.symlink_to("small/state")
    script = "mount -t tmpfs -o size=400m tmpfs small || exit 77; cp -a copy small/state; "
    script += f'{accident}; exec "$@"'
    wrapper = ["unshare", "--mount", "sh", "-c", script, "sh"]
    with subprocess.Popen(
        [*wrapper, *command("up", "--state-dir", "state")],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment() | {"KVORUM_NODE_UNIX_DIR": ""},
    ) as process:
        lines = []
        for line in process.stdout:
            lines.append(line)
            if line.startswith("ready"):
                process.terminate()
    if process.returncode == 77 or "unshare failed" in lines[0]:
        pytest.skip("cannot mount a file system")
    assert process.returncode == (0 if expected.startswith("ready") else 2), lines
    assert expected in (lines[-1] if process.returncode else "".join(lines))
