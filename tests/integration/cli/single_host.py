"""Runs `kvorum up --state-dir state` in the working directory, and fills and checks it."""

import contextlib
import json
import subprocess

from kvorum.client import Client
from tests.integration.cli.commands import command, environment
from tests.integration.support.prompts import Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

FIRST = ("--memory", "64MiB", "--drive", "drive", "--disk", "256MiB", "--port", "0")
PINNED, OTHER = Prompt.draw(4, 1), Prompt.draw(4, 2)


@contextlib.contextmanager
def up(*flags, variables=None, stderr=None):
    with subprocess.Popen(
        command("up", "--state-dir", "state", "--json", *flags),
        stdout=subprocess.PIPE,
        stderr=stderr,
        env=environment() | {"KVORUM_NODE_UNIX_DIR": ""} | (variables or {}),
    ) as process:
        try:
            value = json.loads(process.stdout.readline())
            assert value.get("ready"), value
            yield value | {"process": process}
        finally:
            process.terminate()


def connect(running):
    return Client(running["endpoints"], namespace="kept", fingerprint=TENSORS)


def has(client, prompt):
    fetched = load(client, prompt.tokens)
    return fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)


def fill(running):
    with connect(running) as client:
        store(client, PINNED)
        store(client, OTHER)
        assert client.pin(PINNED.tokens) == 4


def check(running):
    with connect(running) as client:
        assert has(client, PINNED)
        assert has(client, OTHER)
        eventually(lambda: all(block.pinned for block in client.stat(PINNED.tokens)))


def pids(running):
    return [node["pid"] for node in (*running["members"], *running["hosts"])]
