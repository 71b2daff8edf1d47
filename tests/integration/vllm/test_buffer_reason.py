"""Why an engine loads hits through a buffer, from its client to `status` and `doctor`."""

import json
import secrets

import pytest

from kvorum.cli.commands import doctor
from kvorum.cli.main import run
from kvorum.client.lowlevel import access
from kvorum.tools.doctor.machine import Finding
from tests.integration.support.settling import eventually
from tests.integration.support.supply import status_json
from tests.integration.support.usage import flush
from tests.integration.vllm.fleets import engines

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

REASON = "the driver cannot register the arena of host-0: CUDA error 801"


def test_a_reason_is_a_warning_until_it_or_its_engine_ends(shared_cluster, capsys, monkeypatch):
    model, flags = secrets.token_hex(4), ["--endpoints", shared_cluster.endpoints[0]]
    monkeypatch.setattr(doctor, "_selftest", lambda _: [])  # both take seconds
    monkeypatch.setattr(doctor.tls_rate, "check", lambda: Finding("TLS", "ok", ""))

    def warnings():
        found = status_json(shared_cluster, capsys)["warnings"]
        return [one for one in found if model in one["text"]]

    def report(reason):
        access.report_buffer_reason(engine.side.client, reason)
        flush(engine.side.client)

    with engines("blocks", shared_cluster.endpoints, model) as start:
        engine = start()
        report(REASON)
        (warning,) = eventually(warnings)
        assert warning["text"].endswith(f" loads hits of {model} through a buffer: {REASON}")
        run(["doctor", "--json", *flags])
        checks = json.loads(capsys.readouterr().out)["checks"]
        assert Finding("engines", "warn", warning["text"], warning["hint"])._asdict() in checks
        report("")
        eventually(lambda: not warnings())
        report("a\nb\x1b" + "c" * 1_000)
        assert eventually(warnings)[0]["text"].endswith(": a b?" + "c" * 252)
    eventually(lambda: not warnings())
