"""Which hosts of a release a zone's failure includes."""

import pytest

from kvorum.client.admin.hosts import HostInfo
from kvorum.tools.chaos.target_release import assign_zones


@pytest.mark.parametrize(("reported", "expected"), [("cca", "cca"), ("xxxx", "abca"), ("cx", "ca")])
def test_hosts_outside_the_members_zones_are_divided_among_them(reported, expected):
    hosts = [HostInfo("gpu", zone, "127.0.0.1:1", "", 0, "", "", {}) for zone in reported]
    assert "".join(host.zone for host in assign_zones(hosts, "abc")) == expected
