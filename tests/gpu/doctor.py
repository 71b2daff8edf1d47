"""Runs `kvorum doctor --vllm`, and keeps the logs of its engines."""

import contextlib
import json
import subprocess
import tempfile
import time
from pathlib import Path

from bench.serving.gpu.servers import KVORUM, environment

RUN_S = 420.0
_STOP_S = 20.0
_POLL_S = 0.5


def run_doctor(endpoint, arguments, log, cancelled):
    """Return the report. `log` gets the doctor's output and that of its engines.

    The doctor is killed once the event `cancelled` is set, or after `RUN_S`.
    """
    command = [*KVORUM, "doctor", "--vllm", "--json", f"--endpoint={endpoint}", "--", *arguments]
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        output = stack.enter_context(log.open("w"))
        report = stack.enter_context(log.with_suffix(".json").open("w+"))
        variables = environment() | {"TMPDIR": directory}
        process = subprocess.Popen(command, env=variables, stdout=report, stderr=output)
        stack.callback(_stop, process)
        # The doctor deletes each log when its engine ends, so they are held open.
        engine_logs, deadline_s = {}, time.monotonic() + RUN_S
        while process.poll() is None and time.monotonic() < deadline_s:
            if cancelled.wait(_POLL_S):
                break
            for path in set(Path(directory).glob("kvorum-engine-*.log")) - engine_logs.keys():
                with contextlib.suppress(FileNotFoundError):
                    engine_logs[path] = stack.enter_context(path.open(errors="replace"))
            output.writelines(file.read() for file in engine_logs.values())
            output.flush()
        report.seek(0)
        text = report.read()
    assert text, f"the doctor gave no report; its log ends with:\n{log.read_text()[-4_000:]}"
    return json.loads(text)


def _stop(process):
    process.terminate()
    try:
        process.wait(_STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()  # its engine ends with it
        process.wait()
