"""Client traffic on both tiers that records every failure and every acknowledged write.

As a script, it runs until its stdin closes and prints the result.
The next release's `test_upgrade.py` runs it as an old client.
"""

import json
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import kvorum.client
from kvorum.client import Client, ClientSettings, NamedValues, NamespacePolicy, Tls
from kvorum.core.errors import KvorumError
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

PAUSE_S = 0.2
SETTINGS = ClientSettings(call_deadline_s=TIMEOUT_S, probe_timeout_s=TIMEOUT_S)
"""Long timeouts, because all nodes share one machine, which can stall for seconds."""


class Traffic:
    """Writes new data and reads older data back, in a thread, while it is entered."""

    def __init__(self, endpoints, **options):
        self.failures = []
        self.rounds = 0
        self._stack = ExitStack()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._written = []
        self.clients = {
            tier: self._stack.enter_context(
                Client(
                    endpoints,
                    namespace=tier,
                    fingerprint=TENSORS,
                    zone="a",
                    policy=NamespacePolicy(tier=tier),
                    settings=SETTINGS,
                    **options,
                )
            )
            for tier in ("eventual", "strong")
        }

    def __enter__(self):
        for client in self.clients.values():
            client.connect(TIMEOUT_S)
        self._thread.start()
        return self

    def __exit__(self, kind, *_):
        self._stop.set()
        self._thread.join()
        with self._stack:
            for written in self._written if kind is None else ():
                self._attempt(self._audit, *written)

    def _run(self):
        while not self._stop.wait(PAUSE_S):
            for kind in ("eventual", "strong", "named"):
                if self._attempt(self._write, kind, self.rounds):
                    self._written.append((kind, self.rounds))
                if self._written:
                    self._attempt(
                        self._read, *self._written[7919 * self.rounds % len(self._written)]
                    )
            self.rounds += 1

    def _attempt(self, step, kind, number):
        try:
            problem = step(kind, number)
        except KvorumError as error:
            problem = repr(error)
        if problem:
            self.failures.append((step.__name__, kind, number, problem))
        return not problem

    def _write(self, kind, number):
        if kind == "named":
            NamedValues(self.clients["strong"]).put(f"value-{number}", b"%d" % number)
            return None
        prompt = Prompt.draw(2, number)
        result = self.clients[kind].store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)
        return result.refused and repr(result.errors)

    def _audit(self, kind, number):
        return self._read(kind, number)

    def _read(self, kind, number):
        if kind == "named":
            found = NamedValues(self.clients["strong"]).get(f"value-{number}")
            return (found is None or found.value != b"%d" % number) and f"read {found}"
        prompt = Prompt.draw(2, number)
        fetched = load(self.clients[kind], prompt.tokens)
        is_whole = fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)
        return not is_whole and f"read {fetched.tokens} tokens: {fetched.reason}"


def credentials(prod):
    """Return a client's options for the tenant "alpha" of a directory from `kvorum init`."""
    tls = Tls.from_files(
        ca=prod / "ca.pem", cert=prod / "clients/alpha.pem", key=prod / "clients/alpha.key"
    )
    return {"tls": tls, "token": (prod / "tenants/alpha.token").read_text().strip()}


if __name__ == "__main__":
    with Traffic(sys.argv[1], **credentials(Path(sys.argv[2]))) as traffic:
        # Data from before the upgrade must exist, however slow the machine is.
        eventually(lambda: traffic.rounds >= 3, "three rounds of traffic", deadline_s=120)
        sys.stdout.write(kvorum.client.__file__ + "\n")
        sys.stdout.flush()
        sys.stdin.read()
        last = traffic.rounds + 2
        eventually(lambda: traffic.rounds >= last, "traffic after the upgrade", deadline_s=120)
    json.dump({"rounds": traffic.rounds, "failures": traffic.failures}, sys.stdout)
