"""Counts the bytecodes of every Python process that has this directory in `PYTHONPATH`.

The process listens on the Unix socket `$KVORUM_BYTECODES/PID`. A connection counts for as long as
its client does not shut down writing, and then receives the counts by function, as JSON.
"""

from __future__ import annotations

import _thread
import json
import os
import socket
import sys
import threading
from collections import Counter, defaultdict
from types import CodeType, FrameType
from typing import Any

_is_counting = False
_codes: dict[int, CodeType] = {}
"""By `id`, because hashing a code object is slow."""
_counts = defaultdict[int, int](int)


def _on_call(frame: FrameType, _event: str, _argument: object) -> Any:  # noqa: ANN401  # a tracer
    if not _is_counting:
        return None
    _codes[id(frame.f_code)] = frame.f_code
    frame.f_trace_lines = False
    frame.f_trace_opcodes = True
    return _on_opcode


def _on_opcode(frame: FrameType, event: str, _argument: object) -> Any:  # noqa: ANN401  # a tracer
    if _is_counting and event == "opcode":
        _counts[id(frame.f_code)] += 1
    return _on_opcode


def _on_instruction(code: CodeType, _offset: int) -> None:
    if _is_counting:
        _codes[id(code)] = code
        _counts[id(code)] += 1


def _report() -> dict[str, int]:
    by_function = Counter[str]()
    for key, count in list(_counts.items()):
        code = _codes[key]
        if code.co_filename != __file__:
            by_function[f"{code.co_filename}:{code.co_qualname}"] += count
    return by_function


def _serve(listener: socket.socket) -> None:
    global _is_counting  # noqa: PLW0603  # the cheapest check for the callbacks
    while True:
        connection, _ = listener.accept()
        with connection:
            if sys.version_info >= (3, 12):  # not earlier, which would slow the imports down
                sys.monitoring.set_events(
                    sys.monitoring.PROFILER_ID, sys.monitoring.events.INSTRUCTION
                )
            _counts.clear()
            _is_counting = True
            connection.send(b"\n")
            connection.recv(1)
            _is_counting = False
            connection.sendall(json.dumps(_report()).encode())


def _install(directory: str) -> None:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{directory}/{os.getpid()}")
    listener.listen()
    _thread.start_new_thread(_serve, (listener,))  # `threading.settrace` does not apply to it
    if sys.version_info >= (3, 12):
        tool = sys.monitoring.PROFILER_ID
        sys.monitoring.use_tool_id(tool, "bytecodes")
        sys.monitoring.register_callback(tool, sys.monitoring.events.INSTRUCTION, _on_instruction)
    else:
        threading.settrace(_on_call)
        sys.settrace(_on_call)


_install(os.environ["KVORUM_BYTECODES"])
