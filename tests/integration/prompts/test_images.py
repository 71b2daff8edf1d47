import base64
import json
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from kvorum.client.prompts import FeatureLevel, ImageFeatures, image_key
from kvorum.core.errors import InvalidArgumentError
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

IMAGE = b"\xff\xd8\xff" + bytes(100)


def test_features_are_shared_and_separated_by_image_encoder_and_level(store, other_store):
    writer, reader = ImageFeatures(store, "resnet"), ImageFeatures(other_store, "resnet")
    patches = np.random.default_rng(0).random((577, 1024), np.float32)
    assert writer.put(IMAGE, {"patches": patches})
    assert writer.put(IMAGE, {"allowed": True}, "compliance")
    encoded = base64.b64encode(IMAGE).decode()
    assert reader.get(encoded, "compliance") == {"allowed": True}
    eventually(lambda: reader.get(encoded), "replication")
    np.testing.assert_array_equal(reader.get(encoded)["patches"], patches)
    assert writer.get(IMAGE + b"1") is None
    assert writer.get(IMAGE, "derived", "absent") == "absent"
    assert ImageFeatures(store, "vit").get(IMAGE) is None

    writer.delete(IMAGE, "compliance")
    assert reader.get(IMAGE, "compliance") is None
    assert writer.get(IMAGE) is not None
    writer.delete(IMAGE)
    eventually(lambda: reader.get(IMAGE) is None, "the delete")


def test_each_level_has_its_own_ttl(store):
    levels = {"derived": timedelta(seconds=0.2), "caption": FeatureLevel(3600)}
    features = ImageFeatures(store, "resnet", levels=levels)
    assert features.put(IMAGE, 1, "caption")
    assert features.put(IMAGE, 2, "derived")
    eventually(lambda: features.get(IMAGE, "derived") is None, "expiry")
    assert features.get(IMAGE, "caption") == 1
    with pytest.raises(InvalidArgumentError, match="caption"):
        features.get(IMAGE, "captions")


def test_a_value_is_computed_once_even_if_it_is_none_and_again_if_it_is_corrupt(store):
    features, calls = ImageFeatures(store, "resnet"), []
    for _ in range(2):
        assert features.get_or_compute(IMAGE, calls.append, "compliance") is None
    assert calls == [IMAGE]

    table = store.table("images-strong", quota_bytes=1)
    (entry,) = table.list(image_key(IMAGE))
    table.put(entry.name, table.get(entry.name).value[:-1] + b"\x05")  # valid MessagePack
    assert features.get_or_compute(IMAGE, len, "compliance") == len(IMAGE)


def test_a_full_strong_level_still_returns_the_computed_value(store):
    features = ImageFeatures(store, "resnet", strong_quota_bytes=1 << 20)
    assert not features.put(IMAGE, bytes(2 << 20), "compliance")
    assert features.get_or_compute(IMAGE, lambda _: bytes(2 << 20), "compliance") == bytes(2 << 20)


@pytest.mark.engine
@pytest.mark.release
def test_the_example_reuses_features_across_the_forms_of_an_image(cluster):
    pytest.importorskip("transformers")
    pytest.importorskip("PIL")
    example = Path(__file__).parents[3] / "examples/product_images.py"
    arguments = ["--json", "--requests", "30", "--endpoints", ",".join(cluster.endpoints)]
    report = json.loads(subprocess.check_output([sys.executable, example, *arguments]))
    assert report["requests"] == 30
    assert 0.2 < report["hit_ratio"] < 0.7
    assert report["latency_ratio"] == pytest.approx(report["uncached_ms"] / report["cached_ms"])
