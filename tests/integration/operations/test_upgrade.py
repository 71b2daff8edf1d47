"""A cluster and a client of release 0.1.0 go through a rolling upgrade and then a live change."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.integration.operations.guide import Shell, sections
from tests.integration.support.release import REPOSITORY, extract_release


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1200)
def test_a_rolling_upgrade_loses_nothing_and_the_old_client_follows_new_shards(tmp_path):
    released = extract_release(tmp_path)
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
            shell.run(upgrade.format("kvorum-a-0"))
            assert "must be upgraded first" in shell.run("! kvorum tenant add early")
            shell.run(upgrade.format("kvorum-b-0"))
            shell.run(upgrade.format("kvorum-c-0"))
            shell.section("Add a tenant")
            shell.section("Add shards")
            result = json.loads(client.communicate()[0])
        shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        shell.run("kvorum get hello.txt -o - | cmp - hello.txt")
    assert result["rounds"] > 10
    # A write that is in flight at a node that stops may fail, but nothing acknowledged is lost.
    assert [one for one in result["failures"] if one[0] != "_write"] == []
    assert len(result["failures"]) <= 6
