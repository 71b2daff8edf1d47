"""A cluster and a client of each release go through a rolling upgrade and then a live change."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.integration.operations.guide import Shell, sections
from tests.integration.support.release import RELEASES, REPOSITORY, extract_release

*OLDER, NEWEST = RELEASES


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("release", "adds_shards"),
    [
        *(pytest.param(release, True, marks=pytest.mark.release, id=release) for release in OLDER),
        # Nine nodes would take too long for the smoke tests.
        pytest.param(NEWEST, False, marks=pytest.mark.smoke, id=NEWEST),
    ],
)
def test_rolling_upgrade_loses_nothing_and_keeps_the_old_client(tmp_path, release, adds_shards):
    released = extract_release(tmp_path, release)
    setup, _, _ = sections()["Deploy"].partition("for zone in")
    with closing(Shell(tmp_path)) as shell:
        shell.run(setup)
        shell.run(f"""
            for zone in a b c; do PYTHONPATH={released} start kvorum-$zone-0; done
            echo hello >hello.txt
            until kvorum put hello.txt && kvorum named put greeting hello.txt --namespace config
            do sleep 1; test $SECONDS -lt 120; done
        """)
        command = [sys.executable, "-m", "tests.integration.operations.traffic"]
        with subprocess.Popen(
            [*command, shell.address(7411), tmp_path / "prod"],
            cwd=REPOSITORY,
            env=os.environ | {"PYTHONPATH": released},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as client:
            assert client.stdout.readline().startswith(str(tmp_path / "release"))
            upgrade = "stop {0}; start {0}; kvorum health {0} --ready --wait 10m"
            if release != "0.1.0":
                upgrade = "kvorum health {0} --safe-to-stop --wait 10m; " + upgrade
            shell.run(upgrade.format("kvorum-a-0"))
            if release == "0.1.0":
                assert "must be upgraded first" in shell.run("! kvorum tenant add early")
            shell.run(upgrade.format("kvorum-b-0"))
            shell.run(upgrade.format("kvorum-c-0"))
            shell.section("Add a tenant")
            if adds_shards:
                shell.section("Add shards")
            result = json.loads(client.communicate()[0])
        shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        shell.run("kvorum get hello.txt -o - | cmp - hello.txt")
    # A write that is in flight at a node that stops may fail, but nothing acknowledged is lost.
    assert [failure for failure in result["failures"] if failure[0] != "_write"] == []
    assert len(result["failures"]) <= 6
