"""`make site` builds the documentation, and fails on a broken link."""

import re
import shutil
import subprocess

import pytest

from docs import build_site
from docs.generate import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("npm"), reason="installing Mermaid needs npm"),
]


@pytest.fixture(scope="module", autouse=True)
def _tools():
    subprocess.run([shutil.which("make"), ".venv/site.stamp"], cwd=ROOT, check=True)


def build_with_link(root, link):
    (root / "docs").mkdir()
    (root / "README.md").write_text(f"# Home\n\n[link]({link})\n")
    (root / "docs/README.md").write_text("# Index\n\n## Guides\n\n[home](../README.md)\n")
    (root / "example.py").write_text("answer = 42\n")
    return build_site.build(root, root / "build")


@pytest.mark.parametrize("link", ["docs/README.md#guides", "#home", "example.py"])
def test_a_valid_link_builds(tmp_path, link):
    assert build_with_link(tmp_path, link) == 0


@pytest.mark.parametrize("link", ["missing.md", "missing.py", ".."])
def test_a_link_to_a_missing_file_fails_the_build(tmp_path, link):
    with pytest.raises(build_site.BrokenLinkError, match=f"README.md: {link} is not"):
        build_with_link(tmp_path, link)


@pytest.mark.parametrize("link", ["docs/README.md#missing", "#missing"])
def test_a_link_to_a_missing_heading_fails_the_build(tmp_path, link, capfd):
    assert build_with_link(tmp_path, link) != 0
    assert "#missing" in re.sub(r"\x1b\[[\d;]*m", "", "".join(capfd.readouterr()))


def test_the_site_has_the_api_the_linked_sources_and_a_search_index(tmp_path):
    assert build_site.build(ROOT, tmp_path) == 0
    site = tmp_path / "site"
    api = (site / "docs/reference/api/index.html").read_text()
    assert 'id="asyncclient"' in api
    table = re.search(r"(?s)<table>.*?</table>", api)[0]
    linked = re.findall(r'<a href="#(\w+)"><code>([\w.]+)</code>', table)
    headings = re.findall(r'<h[23] id="(\w+)"><code>((?!AsyncAdmin\.)[\w.]+)</code>', api)
    assert linked == headings
    assert "CacheService" in (site / "source/proto/kvorum/v1/cache.proto/index.html").read_text()
    search_index = (site / "search.json").read_text()
    assert "docs/guides/tutorial/" in search_index
    assert "source/proto/" not in search_index
