"""The parameters of each known family against the model that transformers builds."""

import json

import pytest

from kvorum.tools.plan.model.families import FAMILIES
from tests.unit.tools.plan.shapes import sized

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(600)]

# The defaults of these families are incomplete, or have no attention.
CHANGES = {
    "bamba": {"attn_layer_indices": [9, 18, 27]},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"] * 16},
    "ministral": {"head_dim": 128},
    "nemotron": {"num_key_value_heads": 8},
}


def test_parameters_equal_those_of_transformers():
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    ratios = {}
    for family in FAMILIES:
        name = f"{family}_text" if f"{family}_text" in transformers.CONFIG_MAPPING else family
        if name not in transformers.CONFIG_MAPPING:  # its code is in the model's repository
            continue
        config = transformers.AutoConfig.for_model(name, **CHANGES.get(family, {}))
        if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
            continue
        with torch.device("meta"):
            built = transformers.AutoModelForCausalLM.from_config(config)
        model = sized(json.loads(config.to_json_string(use_diff=False)))
        ratios[family] = model.total_parameters / built.num_parameters()
    assert len(ratios) > 50
    assert ratios == pytest.approx(dict.fromkeys(ratios, 1), rel=0.02)
