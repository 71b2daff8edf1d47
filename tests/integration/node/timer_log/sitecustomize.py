"""Makes a process log each timer and periodic job that runs, in `$TIMER_LOGS/PID`.

Python imports this at startup if its directory is on `PYTHONPATH`, also in a node's data process.
"""

import os
import sys
from pathlib import Path

import uvloop

from kvorum.system import periodic

_LIBRARIES = ("/asyncio/", "/runtime/process.py", "/system/periodic.py", "/sitecustomize.py")
_call_later = uvloop.Loop.call_later
_call_at_tick = periodic.call_at_tick


def _logged(kind, callback):
    frame = sys._getframe()
    while frame.f_back and any(name in frame.f_code.co_filename for name in _LIBRARIES):
        frame = frame.f_back
    line = f"{kind} {frame.f_code.co_qualname}\n"

    def run(*args):
        with Path(os.environ["TIMER_LOGS"], str(os.getpid())).open("a", encoding="utf-8") as log:
            log.write(line)
        callback(*args)

    return run


def call_later(loop, delay_s, callback, *args, context=None):
    return _call_later(loop, delay_s, _logged("timer", callback), *args, context=context)


uvloop.Loop.call_later = call_later  # `call_at` calls it too
periodic.call_at_tick = lambda period_s, callback: _call_at_tick(period_s, _logged("job", callback))
