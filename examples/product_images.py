"""A product catalogue: image embeddings, labels and compliance verdicts, each computed once.

    pip install '.[transformers]' pillow
    python examples/product_images.py

A request returns a photo's embedding, for visual search, and a verdict derived from its labels.
The workload is synthetic: 100 generated photos, requested with Zipf popularity (exponent 1), as a
file, as bytes or as a data: URL. Every request runs with and without the cache, which starts empty.
Each photo misses once, so both ratios grow with the number of requests.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import random
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch
from PIL import Image, ImageDraw
from transformers import AutoModelForImageClassification

from kvorum.cli import LocalCluster
from kvorum.client.engines.identity import weights_checksum
from kvorum.client.prompts import ImageFeatures, PromptStore, image_bytes

PRODUCTS = 100
RESTRICTED = ("rifle", "revolver", "cleaver", "syringe")
MEAN, STD = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])


def draw_photo(path: Path, rng: random.Random) -> Path:
    """Write a JPEG of random shapes."""
    photo = Image.new("RGB", (800, 800), "white")
    for _ in range(30):
        corners = [(rng.randrange(800), rng.randrange(800)) for _ in range(4)]
        ImageDraw.Draw(photo).polygon(corners, fill=tuple(rng.randbytes(3)))
    photo.save(path, quality=90)
    return path


class Analyzer:
    """Computes the three levels of features with a ResNet."""

    def __init__(self, name: str) -> None:
        self.model = AutoModelForImageClassification.from_pretrained(name).eval()
        self.identity = f"{weights_checksum(self.model)} resize-224"

    def embed(self, data: bytes) -> torch.Tensor:
        """Return the pooled output of the encoder."""
        photo = Image.open(io.BytesIO(data)).convert("RGB").resize((224, 224))
        pixels = torch.frombuffer(bytearray(photo.tobytes()), dtype=torch.uint8).view(224, 224, 3)
        batch = ((pixels / 255 - MEAN) / STD).permute(2, 0, 1)[None]
        return self.model.base_model(batch).pooler_output

    def label(self, embedding: torch.Tensor) -> list[str]:
        """Return the three most likely classes."""
        best = self.model.classifier(embedding)[0].topk(3).indices.tolist()
        return [self.model.config.id2label[index] for index in best]

    def review(self, labels: list[str]) -> dict[str, bool]:
        """Return the compliance verdict."""
        return {"allowed": not any(word in label for word in RESTRICTED for label in labels)}


@torch.inference_mode()
def serve(analyzer: Analyzer, features: ImageFeatures, images: list) -> dict[str, float]:
    """Answer each request twice, and check that the answers are equal."""
    encoded, uncached_s, cached_s = [], 0.0, 0.0

    def embed(data: bytes) -> torch.Tensor:
        encoded.append(data)
        return analyzer.embed(data)

    def uncached(image: Path | bytes | str) -> tuple:
        embedding = analyzer.embed(image_bytes(image))
        return embedding, analyzer.review(analyzer.label(embedding))

    def cached(image: Path | bytes | str) -> tuple:
        data = image_bytes(image)
        embedding = features.get_or_compute(data, embed)

        def review(data: bytes) -> dict[str, bool]:
            labels = features.get_or_compute(data, lambda _: analyzer.label(embedding), "derived")
            return analyzer.review(labels)

        return embedding, features.get_or_compute(data, review, "compliance")

    uncached(images[0])  # the first call is slow, and must not count against the baseline
    for image in images:
        start = time.perf_counter()
        expected = uncached(image)
        middle = time.perf_counter()
        actual = cached(image)
        uncached_s, cached_s = uncached_s + middle - start, cached_s + time.perf_counter() - middle
        if not torch.allclose(actual[0], expected[0], atol=1e-4) or actual[1] != expected[1]:
            raise SystemExit("cached features differ from computed ones")
    return {
        "requests": len(images),
        "hit_ratio": 1 - len(encoded) / len(images),
        "latency_ratio": uncached_s / cached_s,
        "uncached_ms": 1000 * uncached_s / len(images),
        "cached_ms": 1000 * cached_s / len(images),
    }


def main() -> None:
    """Run the workload and print its hit ratio and latency ratio."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--endpoints", help="HOST:PORT,...; by default a local cluster is started")
    parser.add_argument("--model", default="microsoft/resnet-50", help="a ResNet's name or path")
    parser.add_argument("--requests", type=int, default=1000)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    if arguments.requests < 1:
        parser.error("--requests must be at least 1")

    analyzer, rng = Analyzer(arguments.model), random.Random(0)  # noqa: S311  # a workload
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        catalogue = []
        for product in range(PRODUCTS):
            path = draw_photo(directory / f"{product}.jpg", rng)
            data = path.read_bytes()
            catalogue.append(
                (path, data, f"data:image/jpeg;base64,{base64.b64encode(data).decode()}")
            )
        popularity = [1 / rank for rank in range(1, PRODUCTS + 1)]
        images = [
            rng.choice(forms) for forms in rng.choices(catalogue, popularity, k=arguments.requests)
        ]

        endpoints = arguments.endpoints or stack.enter_context(LocalCluster()).endpoints
        store = stack.enter_context(PromptStore(endpoints, name="product-images"))
        # A server would omit the time, which gives every run an empty cache.
        features = ImageFeatures(store, f"{analyzer.identity} {time.time()}")
        store.connect()
        report = serve(analyzer, features, images)
    text = "\n".join(f"{name}: {value:.4g}" for name, value in report.items())
    print(json.dumps(report) if arguments.json else text)


if __name__ == "__main__":
    main()
