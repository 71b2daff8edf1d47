"""An upgrade never changes the volumes of the installed StatefulSets."""

import json
import re
import shutil

import pytest

from deploy.helm.generate import CHART
from kvorum.node.config import load_config
from tests.helm.support import NEEDS_HELM, ZONES, HelmError, environment, render

pytestmark = NEEDS_HELM

GIB = 1 << 30
MEMBERS = f"StatefulSet/kv-kvorum-{ZONES[0]}"
ENABLED = {"node.coldTier.enabled": True}


@pytest.fixture
def upgrade(tmp_path):
    """Return the members' upgraded StatefulSet, from a chart whose `lookup` finds the old one."""

    def call(before, after):
        installed = render(before)[MEMBERS]
        chart = shutil.copytree(CHART, tmp_path / "chart", dirs_exist_ok=True)
        (chart / "installed.json").write_text(json.dumps(installed))
        for template in chart.glob("templates/*.tpl"):
            text = template.read_text()
            found = '.Files.Get "installed.json" | fromJson -}}'
            template.write_text(re.sub(r'lookup "apps/v1" "StatefulSet" .*', found, text))
        upgraded = render(before | after, "--is-upgrade", chart=chart)[MEMBERS]
        assert upgraded["spec"]["volumeClaimTemplates"] == installed["spec"]["volumeClaimTemplates"]
        return upgraded

    return call


@pytest.mark.parametrize(
    ("before", "size", "cold_gib", "state_gib"),
    [
        ({}, {}, 10, 10),
        ({}, {"node.coldTier.size": "4Gi"}, 4, 16),
        ({"node.persistence": {"size": "1Ti", "storageClass": "fast"}}, {}, 512, 512),
    ],
)
def test_a_later_cold_tier_shares_the_volume_of_the_state(
    upgrade, before, size, cold_gib, state_gib
):
    config = load_config({}, environment(upgrade(before, ENABLED | size)))
    assert config.cold_dirs == ("/var/lib/kvorum/data/blocks",)
    assert config.state_dir == "/var/lib/kvorum/data/state"
    assert (config.cold_max, config.payload_max) == (cold_gib * GIB * 9 // 10, state_gib * GIB // 2)


def test_the_guides_explicit_values_give_the_same_pods(upgrade):
    explicit = {
        "node.coldTier": {"enabled": True, "holdsState": True, "size": "20Gi"},
        "node.persistence.size": "10Gi",
    }
    assert upgrade({}, ENABLED) == upgrade({}, explicit) == render(explicit)[MEMBERS]


def test_a_cold_tier_of_the_install_keeps_its_own_volume(upgrade):
    assert upgrade(ENABLED, {}) == render(ENABLED)[MEMBERS]


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ({}, ENABLED | {"node.coldTier.size": "11Gi"}, "at most 10240Mi"),
        ({}, ENABLED | {"node.coldTier.volumes": 2}, "cannot add volumes"),
        ({}, ENABLED | {"node.coldTier.storageClass": "nvme"}, "cannot add volumes"),
        ({}, ENABLED | {"node.persistence.size": "40Gi"}, "immutable"),
        ({}, {"node.persistence.size": "40Gi"}, "node.persistence cannot change"),
        (ENABLED, {"node.coldTier.enabled": False}, "immutable"),
    ],
)
def test_values_that_need_other_volumes_are_refused(upgrade, before, after, message):
    with pytest.raises(HelmError, match=message):
        upgrade(before, after)
