"""Programs that can return different results have different digests, and replicas have one."""

import importlib
import itertools
import subprocess
import sys

import pytest

from kvorum.client.prompts import code_walk
from kvorum.client.prompts.code_digest import CodeDigest

# Two programs differ in the text that replaces @. Files after the first start with "# NAME".
PROGRAMS = {
    "constant": "def tool(): return '@'",
    "nested code": "def tool(): return [x + '@' for x in 'ab']",
    "default": "def helper(x='@'): return x\ndef tool(): return helper()",
    "global": "URLS = {'base': ['@']}\ndef tool(): return URLS['base']",
    "later helper": "def tool(): return helper()\ndef helper(): return tool and '@'",
    "closure": "def make(x): return lambda: x\nhelper = make('@')\ndef tool(): return helper()",
    "partial": "from functools import partial\nf = partial(str, '@')\ndef tool(): return f()",
    "cached helper": "import functools\n@functools.cache\ndef f(): return '@'\ndef tool(): f()",
    "decorator": """import functools
def tagged(f):
    return functools.wraps(f)(lambda: [f(), '@'])
@tagged
def tool(): pass""",
    "bound method": "get = {'a': '@'}.get\ndef tool(): return get('a')",
    "base class": "class A:\n  url = '@'\nclass B(A): pass\ndef tool(): return B().url",
    "property": "class A:\n  x = property(lambda _: '@')\na = A()\ndef tool(): return a.x",
    "owner": "class A:\n  url = '@'\n  def tool(self): return self.url\ntool = A.tool",
    "instance": """class Api:
    def __init__(self, url): self.url, self.me = url, self
    def get(self): return self.url
api = Api('@')
def tool(): return api.get()""",
    "enum": "import enum\nclass E(enum.Enum): A = '@'\ndef tool(): return E.A.value",
    "dataclass": """from dataclasses import dataclass, field
@dataclass
class Settings: url: str = field(default_factory=lambda: '@')
def tool(): return Settings().url""",
    "pydantic": """import pydantic
class Settings(pydantic.BaseModel): url: str = '@'
def tool(): return Settings().url""",
    "array": "import numpy\nA = numpy.array(['@'])\ndef tool(): return A[0]",
    "globals": "URL = '@'\ndef tool(): return globals()['URL']",
    "docstring": "def f(): pass\nf.__doc__ = '@'\ndef tool(): return f.__doc__",
    "class docstring": "class A:\n  '@'\ndef tool(): return A.__doc__",
    "module": "import config\ndef tool(): return config.URL\n# config\nURL = '@'",
    "whole module": "import config\ndef tool(): return vars(config)\n# config\nURL = '@'",
    "late import": "def tool():\n  from config import URL\n  return URL\n# config\nURL = '@'",
    "connection": """import io
db = io.StringIO()
db.write('@')
def tool(): return db.getvalue()""",
    "connection of another module": """from db import db
def tool(): return db.getvalue()
# db
import io, config
db = io.StringIO(config.URL)
# config
URL = '@'""",
    "connection from a function": """import io, config
def connect():
    global db
    db = io.StringIO(config.URL)
connect()
def tool(): return db.getvalue()
# config
URL = '@'""",
    "connection in an object": """import io, config
class Api:
    def __init__(self, url): self.db = io.StringIO(url)
api = Api(config.URL)
def tool(): return api.db.getvalue()
# config
URL = '@'""",
}


@pytest.fixture
def load(tmp_path):
    """Return a function that imports a program from a new directory, in place of the last one."""
    numbers, path = itertools.count(), sys.path.copy()

    def unload():
        sys.path[:] = path
        for name in ("program", "config", "db"):
            sys.modules.pop(name, None)

    def load_program(source):
        unload()
        (directory := tmp_path / str(next(numbers))).mkdir()
        for file in f"program\n{source}".split("\n# "):
            name, _, text = file.partition("\n")
            (directory / f"{name}.py").write_text(text)
        sys.path.insert(0, str(directory))
        return importlib.import_module("program")

    yield load_program
    unload()


def digest_of(program):
    return CodeDigest(program.tool).current([])


@pytest.mark.parametrize("kind", PROGRAMS)
def test_only_replicas_agree(load, kind, caplog):
    first, other, replica = (digest_of(load(PROGRAMS[kind].replace("@'", f"{x}'"))) for x in "aba")
    assert first == replica != other
    assert not caplog.records


@pytest.mark.parametrize(
    "source",
    [
        "import os\ndef tool(): return os.environ['SHOP_URL']",
        "import os\ndef get(x): return os.environ['SHOP_' + x]\ndef tool(): return get('URL')",
        "from os import getenv\ndef tool(): return getenv('shop_url'.upper())",
        "from os import environ as env\ndef tool(name='URL'): return env[f'SHOP_{name}']",
        "import os\ndef tool(): return os.path.expandvars('$SHOP_URL')",
        "import io, os\ndb = io.StringIO(os.getenv('SHOP_URL'))\ndef tool(): return db.getvalue()",
    ],
)
def test_an_environment_variable_counts(load, monkeypatch, source):
    digests = []
    for url in "aba":
        monkeypatch.setenv("SHOP_URL", url)
        digests.append(digest_of(load(source)))
    assert digests[0] == digests[2] != digests[1]


@pytest.mark.parametrize(
    "read",
    ["os.environ['A']", "os.environ.get('A', 1)", "os.getenv('A', default)", "'A' in os.environ"],
)
def test_other_environment_variables_do_not_count(load, monkeypatch, read):
    digests = []
    for host in "ab":
        monkeypatch.setenv("POD_NAME", host)
        digests.append(digest_of(load(f"import os\ndef tool(default=0): return {read}")))
    assert digests[0] == digests[1]


@pytest.mark.parametrize(
    "source",
    [
        "user = contextvars.ContextVar('user')\nlogin = user.set\ndef tool(): return user.get()",
        "state = threading.local()\ndef login(x): state.user = x\ndef tool(): return state.user",
        "class State: user = ''\ndef login(x): State.user = x\ndef tool(): return State.user",
        # A library's object that holds the variable, as Flask's `request` does.
        """request = logging.__spec__.__class__('request', contextvars.ContextVar('user'))
login = request.loader.set
def tool(): return request""",
    ],
)
def test_the_current_user_counts(load, source):
    program, digests = load(f"import contextvars, logging, threading\n{source}"), []
    for user in ("ann", "bob", "ann"):
        program.login(user)
        digests.append(digest_of(program))
    assert digests[0] == digests[2] != digests[1]


def test_a_context_with_hidden_state_is_never_reused(load, caplog):
    source = """import contextvars, io
request = contextvars.ContextVar('request', default=io.StringIO())
def tool(): return request.get().read()"""
    program = load(source)
    assert digest_of(program) != digest_of(program)
    assert "not reused" in caplog.text


def test_what_the_function_does_not_read_does_not_count(load):
    source = """import argparse, logging
log, args = logging.getLogger('shop'), argparse.Namespace(url='a', port={0})
calls = [{0}]
def other(): return {0}
def tool(): calls.append(log.info(args.url))"""
    assert digest_of(load(source.format(1))) == digest_of(load("\n\n" + source.format(2)))


def test_an_assignment_counts_unless_the_function_made_it(load):
    program = load("URL, calls = 'a', 0\ndef tool():\n  global calls\n  calls += 1\n  return URL")
    first = digest_of(program)
    program.tool()
    assert digest_of(program) == first
    program.URL = "b"
    assert digest_of(program) != first


def test_the_class_of_an_argument_counts(load):
    def digest(text):
        program = load(f"class A:\n  def get(self): return '{text}'\ndef tool(a): return a.get()")
        return CodeDigest(program.tool).current([program.A])

    assert digest("a") == digest("a") != digest("b")


@pytest.mark.parametrize(
    "source",
    [
        "db = [0] * 1000",
        "import importlib\ndef db(): return importlib.import_module('config')",
        "import sys\ndef db(): return sys.modules['config']",
        "class Plugin: pass\ndef db(): return Plugin.__subclasses__()",
        "db = object()\ndel __file__",
        "import io\ndef connect(url):\n  global db\n  db = io.StringIO(url)\nconnect('a')",
        "db = None\nimport program\nprogram.db = object()",
    ],
)
def test_what_cannot_be_described_is_not_shared(load, monkeypatch, caplog, source):
    monkeypatch.setattr(code_walk, "VALUES_MAX", 1000)
    source += "\ndef tool(): return db"
    program = load(source)
    assert digest_of(program) == digest_of(program) != digest_of(load(source))
    assert "not shared with other processes" in caplog.text


@pytest.mark.slow
def test_processes_agree(tmp_path):
    source = """import enum, sqlite3, threading, pydantic
from kvorum.client.prompts.code_digest import CodeDigest
class Color(enum.Enum): RED = 'red'
class Row(pydantic.BaseModel): color: Color = Color.RED
db, lock, NAMES = sqlite3.connect(':memory:'), threading.Lock(), {'a', 'b', 'c', Color.RED}
def tool(x): return [db, lock, NAMES, Row(), x in {'d', 'e', 'f'}]
print(CodeDigest(tool).current([Row]))"""
    outputs = set()
    for seed in "12":
        (tmp_path / seed).mkdir()
        (script := tmp_path / seed / "main.py").write_text(source)
        command = ["env", f"PYTHONHASHSEED={seed}", sys.executable, script]
        outputs.add(subprocess.check_output(command, timeout=120))
    assert len(outputs) == 1
