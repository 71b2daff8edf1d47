"""Compiles the source and the tests on all cores: `python -m tests.precompile`.

In a fresh clone, each test process would otherwise compile every module during its collection.
A collection ahead of theirs would also prevent that, but it spends most of its time on imports.
"""

import compileall
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from _pytest.assertion import rewrite

ROOT = Path(__file__).parents[1]


def compile_module(path):
    if not (path.match("test_*.py") or path.name == "conftest.py"):
        compileall.compile_file(path, quiet=2)
        return
    # pytest rewrites the assertions of these modules, and keeps the result under its own name.
    cached = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
    cached.parent.mkdir(exist_ok=True)
    source_stat, code = rewrite._rewrite_test(path, None)
    rewrite._write_pyc(None, code, source_stat, cached)


if __name__ == "__main__":
    paths = [*ROOT.glob("*/kvorum/**/*.py"), *ROOT.glob("tests/**/*.py")]
    with ProcessPoolExecutor() as pool:
        list(pool.map(compile_module, paths, chunksize=16))
