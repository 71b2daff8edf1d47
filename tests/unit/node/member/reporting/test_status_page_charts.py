"""The status page's charts, drawn by its own script in Node.js."""

import json
import shutil
import subprocess
from importlib import resources

import pytest

NODE = shutil.which("node")
pytestmark = pytest.mark.skipif(NODE is None, reason="needs Node.js")

BROWSER = """
const window = { innerWidth: 800 };
const setTimeout = () => {};
const document = {
  hidden: true,
  getElementById: () => ({ textContent: "loaded" }),
  createElementNS: (_, tag) => ({
    tag,
    children: [],
    setAttribute(name, value) { this[name] = value; },
    append(...children) { this.children.push(...children); },
  }),
};
"""


def shapes(values_by_time):
    samples = [{"unix_s": time, "value": value} for time, value in values_by_time.items()]
    script = (resources.files("kvorum.node.member.reporting") / "static/status.js").read_text()
    call = f"chart({json.dumps(samples)}, [(sample) => sample.value], String, 1)"
    program = f"{BROWSER}\n{script}\nconsole.log(JSON.stringify({call}));"
    output = subprocess.check_output([NODE, "-"], input=program, text=True)
    return [shape for shape in json.loads(output)["children"] if shape.get("class") == "line0"]


def test_a_single_sample_is_a_dot_and_consecutive_ones_are_a_line():
    dot, line = shapes({0: 0.5, 5: None, 10: None, 15: 0.0, 20: 0.5, 25: 1.0})
    assert (dot["tag"], line["tag"]) == ("circle", "path")
    assert dot["r"] >= 3
    heights = [float(point.split(",")[1]) for point in line["d"].removeprefix("M").split("L")]
    assert heights[0] > heights[1] == dot["cy"] > heights[2]
