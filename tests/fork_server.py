"""Starts nodes and `kvorum` commands by forking a process that has imported their modules.

Imports are most of a node's start, and the tests start about a thousand nodes. A forked process is
a child of its caller, with the usual arguments, environment, descriptors and process group, so
tests signal it and wait for it as for any other.

A command with a wrapper, such as `env` or a shell, or with other `STARTUP_VARIABLES` starts
normally. So does everything in a test marked `release` or `fresh_processes`. The latter is for
tests of a process's start or memory use, because a fork shares both with its server.
"""

import ctypes
import fcntl
import functools
import gc
import importlib
import inspect
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

CLI_COMMAND = [sys.executable, "-m", "kvorum.cli.main"]
DATA_COMMAND = [sys.executable, "-m", "kvorum.node.data"]
PRELOADED = (
    "kvorum.cli.commands.node",
    "kvorum.cli.options",
    "kvorum.client.api.sync",
    "kvorum.node.data.main",
    "uvloop",
)
SERVERS = 3
"""Used in turn, so that the replicas of a shard have different hash seeds, as real ones do."""
STARTUP_VARIABLES = ("GRPC_", "KVORUM_NATIVE", "LANG", "LC_", "LD_", "OPENSSL_", "PYTHON", "TZ")
"""Prefixes of the variables that the interpreter or an import reads, which a fork cannot change."""

_COMMAND_BYTES_MAX = 4_096
_REQUEST_BYTES_MAX = 1 << 20
_DESCRIPTORS_MAX = 16
_PR_SET_CHILD_SUBREAPER = 36
_execute_child = subprocess.Popen._execute_child


def _socket_pair():
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


def _startup_variables(environment):
    return {
        name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLES)
    }


def _intercept_popen(standby_for):
    """Have `Popen` hand a command to a standby process if `standby_for` returns its socket."""

    def execute_child(process, *arguments):
        call = inspect.signature(_execute_child).bind(process, *arguments).arguments
        command = list(map(str, call["args"])) if isinstance(call["args"], list) else []
        environment = dict(os.environ if call["env"] is None else call["env"])
        is_plain = not (call["preexec_fn"] or call["start_new_session"] or call["uid"])
        fits = len(os.fsencode(" ".join(command))) < _COMMAND_BYTES_MAX
        standby = standby_for(command, environment) if is_plain and fits else None
        if standby is None:
            _execute_child(process, *arguments)
            return
        with standby:
            process.pid = _send_command(standby, command, environment, call)
        process._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        process._close_pipe_fds(*(call[name] for name in pipes))

    subprocess.Popen._execute_child = execute_child


def _send_command(standby, command, environment, call):
    """Send a standby process all that a child of `Popen` would inherit, and return its pid."""
    descriptors = {fd: fd for fd in call["pass_fds"]}
    for number, name in enumerate(("p2cread", "c2pwrite", "errwrite")):
        descriptors[number] = number if call[name] == -1 else call[name]
    request = {
        "command": command,
        "environment": environment,
        "directory": str(Path(call["cwd"] or ".").absolute()),
        "descriptors": list(descriptors),
        "group": os.getpgrp() if call["process_group"] == -1 else call["process_group"],
        "blocked_signals": list(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    }
    socket.send_fds(standby, [json.dumps(request).encode()], list(descriptors.values()))
    return int(standby.recv(32))


class ForkServers:
    """A pytest plug-in with the servers of one test process. All start at the first use."""

    def __init__(self):
        self._is_enabled = False
        self._environment = dict(os.environ)
        self._servers = []
        self._turn = 0
        self._lock = threading.Lock()  # guards the two above and the subreaper flag
        _intercept_popen(self._standby_for)

    def pytest_sessionstart(self):
        """Keep the servers' imports out of the time that a cluster has for its start."""
        from kvorum.cli import LocalCluster  # noqa: PLC0415  # a server does not need it

        start = LocalCluster.start

        @functools.wraps(start)
        def start_after_servers(*arguments, **keywords):
            if self._can_fork(os.environ):
                self._start_servers()
            start(*arguments, **keywords)

        LocalCluster.start = start_after_servers

    def pytest_runtest_protocol(self, item):
        markers = {marker.name for marker in item.iter_markers()}
        # The other tests run too few commands to pay for the servers' imports.
        may_start_nodes = "slow" in markers or "shared_nodes" in item.fixturenames
        needs_fresh = markers & {"fresh_processes", "release"}
        self._is_enabled = sys.platform == "linux" and may_start_nodes and not needs_fresh

    def _can_fork(self, environment):
        is_same = _startup_variables(environment) == _startup_variables(self._environment)
        return self._is_enabled and is_same

    def _standby_for(self, command, environment):
        if command[:3] not in (CLI_COMMAND, DATA_COMMAND) or not self._can_fork(environment):
            return None
        self._start_servers()
        near, far = _socket_pair()
        prctl = ctypes.CDLL(None).prctl
        with self._lock, far:
            _, server = self._servers[self._turn % SERVERS]
            self._turn += 1
            # The server orphans the standby process, and a subreaper becomes its parent.
            prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(server, [b"."], [far.fileno()])
                assert server.recv(1), "the fork server has exited"
            finally:
                prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return near

    def _start_servers(self):
        with self._lock:
            if not self._servers:
                servers = [self._spawn_server() for _ in range(SERVERS)]
                for _, server in servers:
                    assert server.recv(1), "the fork server did not start"
                self._servers = servers

    def _spawn_server(self):
        near, far = _socket_pair()
        room_for_commands = " " * _COMMAND_BYTES_MAX
        with far:
            process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(far.fileno()), room_for_commands],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[far.fileno()],
                env=self._environment,
                process_group=0,
            )
        return process, near

    def pytest_unconfigure(self):
        subprocess.Popen._execute_child = _execute_child
        for process, server in self._servers:
            server.close()
            process.kill()
            process.wait()


def _serve(server):
    """Fork a standby process for each request. Returns only in those, with the caller's socket."""
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()  # or the first collection in each child would copy every page
    while True:
        server.send(b".")
        message, received, _, _ = socket.recv_fds(server, 1, 1)
        if not message:
            sys.exit()
        caller = socket.socket(fileno=received[0])
        if os.fork() == 0:
            if os.fork() == 0:
                server.close()
                return caller
            os._exit(0)
        caller.close()
        os.wait()


def _receive_command(caller):
    """Wait for a command, and take on the state of a process that was started with it."""
    with caller:
        message, received, _, _ = socket.recv_fds(caller, _REQUEST_BYTES_MAX, _DESCRIPTORS_MAX)
        if not message:
            os._exit(0)
        request = json.loads(message)
        os.setpgid(0, request["group"])
        signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked_signals"])
        _set_command_line(request["command"])
        caller.send(str(os.getpid()).encode())
    _renumber(received, request["descriptors"])
    # The server's streams have cached whether their files are seekable.
    sys.stdin = sys.__stdin__ = os.fdopen(0, errors=sys.stdin.errors, closefd=False)
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", errors=sys.stdout.errors, closefd=False)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.path.insert(0, request["directory"])  # as `python -m` does
    return request["command"]


def _renumber(descriptors, numbers):
    # Through numbers above all targets, because a descriptor may occupy the target of another.
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in descriptors]
    for fd in descriptors:
        os.close(fd)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _set_command_line(command):
    """Overwrite /proc/self/cmdline, by which tests find nodes."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end of proc(5)
    text = b"\0".join(map(os.fsencode, command)).ljust(end - start, b"\0")
    ctypes.memmove(start, text, end - start)


def _run(caller):
    command = _receive_command(caller)
    if command[3:4] in (["node"], ["edge"], ["host"]):
        # A node cannot fork once gRPC has started its threads, so its data process is forked now.
        near, far = _socket_pair()
        if os.fork() == 0:
            near.close()
            command = _receive_command(far)
        else:
            far.close()
            unused = [near]  # a node that restarts itself starts its next data process normally
            _intercept_popen(
                lambda started, _: unused.pop() if unused and started[:3] == DATA_COMMAND else None
            )
    sys.argv = command[2:]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run(_serve(socket.socket(fileno=int(sys.argv[1]))))
