"""Measures the time and peak memory of `kvorum analyze` on synthetic logs of growing length.

    python -m bench.analyze [--json] [--requests N,N,...] [-- FLAGS FOR ANALYZE]
    python -m bench.analyze --requests 1000 --write requests.jsonl

The log interleaves three applications: multi-turn support chats with a timestamp before the system
text, a multi-turn agent whose tools change order, and Chinese document review with the document
before the instructions.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, Final

from kvorum.cli.output import Table, format_size
from tests import machine_lock

_TEXTS: Final = Path(__file__).with_name("texts")
_WORDS: Final = (_TEXTS / "en.txt").read_text(encoding="utf-8").lower().replace(".", "").split()
_HAN: Final = [one for one in (_TEXTS / "zh.txt").read_text(encoding="utf-8") if one.isalpha()]
_OPEN_CONVERSATIONS: Final = 300
_START_S: Final = 1_750_000_000


def _english(draws: Random, sentences: int) -> str:
    lines = (" ".join(draws.choices(_WORDS, k=draws.randint(6, 22))) for _ in range(sentences))
    return "".join(line.capitalize() + draws.choice([". ", ". ", ".\n"]) for line in lines)


def _chinese(draws: Random, sentences: int) -> str:
    return "".join("".join(draws.choices(_HAN, k=25)) + "。" for _ in range(sentences))


def requests(seed: int = 0) -> Iterator[dict[str, Any]]:
    """Yield request bodies without end."""
    draws = Random(seed)
    support, agent, rules = _english(draws, 60), _english(draws, 30), _chinese(draws, 50)
    tools = [
        {"type": "function", "function": {"name": name, "description": _english(draws, 4)}}
        for name in ("search", "read", "write", "run", "list", "diff", "test", "commit")
    ]
    histories: list[list[dict[str, str]]] = [[] for _ in range(_OPEN_CONVERSATIONS)]
    for now_s in range(_START_S, sys.maxsize):
        if draws.random() < 0.2:
            user = {"role": "user", "content": f"{_chinese(draws, 40)}\n{rules}"}
            yield {"model": "review", "messages": [user]}
            continue
        number = draws.randrange(_OPEN_CONVERSATIONS)
        history = histories[number]
        history.append({"role": "user", "content": _english(draws, draws.randint(1, 6))})
        if number % 3:
            text = f"Current time: {datetime.fromtimestamp(now_s, UTC).isoformat()}\n{support}"
            yield {"model": "chat", "messages": [{"role": "system", "content": text}, *history]}
        else:
            messages = [{"role": "system", "content": agent}, *history]
            yield {"model": "chat", "tools": draws.sample(tools, len(tools)), "messages": messages}
        history.append({"role": "assistant", "content": _english(draws, draws.randint(3, 15))})
        if draws.random() < 0.2:
            history.clear()


def write(path: Path, count: int) -> None:
    """Write a log of `count` requests."""
    with path.open("w", encoding="utf-8") as file:
        for body in islice(requests(), count):
            file.write(json.dumps(body, ensure_ascii=False) + "\n")


def measure(count: int, flags: list[str]) -> dict[str, Any]:
    """Analyse a new log in a new process."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "requests.jsonl")
        write(path, count)
        command = [sys.executable, "-m", "kvorum.cli.main", "analyze", str(path), "--json", *flags]
        started_s = time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            output = b"".join(process.stdout or ())
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise SystemExit(f"kvorum analyze failed: {output.decode()}")
        return {
            "requests": count,
            "log_bytes": path.stat().st_size,
            "tokens": json.loads(output)["tokens"],
            "wall_s": time.monotonic() - started_s,
            "cpu_s": usage.ru_utime + usage.ru_stime,
            "peak_rss_bytes": usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024),
        }


def main() -> None:
    """Run the benchmark, or only write a log."""
    parser = argparse.ArgumentParser(prog="python -m bench.analyze", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--requests", default="25000,50000,100000", help="log lengths")
    parser.add_argument("--write", type=Path, help="write the first log to this file and exit")
    parser.add_argument("flags", nargs="*", help="flags for kvorum analyze, after --")
    arguments = parser.parse_args()
    counts = [int(count) for count in arguments.requests.split(",")]
    if arguments.write:
        write(arguments.write, counts[0])
        return
    runs = [measure(count, arguments.flags) for count in counts]
    rows: list[tuple[str, ...]] = [
        (
            f"{run['requests']:,}",
            format_size(run["log_bytes"]),
            f"{run['tokens']:,}",
            f"{run['wall_s']:.1f}",
            f"{run['cpu_s']:.1f}",
            f"{1000 * run['cpu_s'] / run['requests']:.2f}",
            format_size(run["peak_rss_bytes"]),
        )
        for run in runs
    ]
    columns = ("requests", "log", "tokens", "wall s", "CPU s", "CPU ms/request", "peak RSS")
    print(json.dumps({"runs": runs}) if arguments.json else Table("", columns, rows).plain())


if __name__ == "__main__":
    machine_lock.acquire()
    main()
