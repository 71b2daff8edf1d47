"""Objects in forked processes, and simulated hosts with their own name and /dev/shm."""

import ctypes
import multiprocessing
import os
import signal
import socket
import subprocess
import traceback

_LIBC = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNS, _CLONE_NEWUTS = 0x20000, 0x4000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_PR_SET_PDEATHSIG = 1
_RESPONSE_S_MAX = 300


class RemoteError(Exception):
    """An exception in another process. Its note has the traceback."""


class Forked:
    """A process that runs functions on the result of `create()`, in the order of their arrival."""

    def __init__(self, create):
        self._pipe, child_pipe = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")
        self._process = context.Process(target=_serve, args=(create, child_pipe))
        self._process.start()
        child_pipe.close()

    def send(self, function, *arguments):
        self._pipe.send((function, arguments))

    def receive(self):
        if not self._pipe.poll(_RESPONSE_S_MAX):
            raise TimeoutError(f"no response from process {self._process.pid}")
        result = self._pipe.recv()
        if isinstance(result, RemoteError):
            raise result
        return result

    def call(self, function, *arguments):
        self.send(function, *arguments)
        return self.receive()

    def kill(self):
        """End the process, and with it those that it has forked."""
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(create, pipe):
    _check(_LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL))
    target = create()
    while True:
        function, arguments = pipe.recv()
        try:
            result = function(target, *arguments)
        except Exception as error:  # noqa: BLE001  # raised in the caller
            result = RemoteError(repr(error))
            result.add_note(traceback.format_exc())
        pipe.send(result)


def can_simulate_hosts():
    command = ["unshare", "--mount", "--uts", "true"]
    return not subprocess.run(command, capture_output=True, check=False).returncode


def create_hosts(directory, names):
    """Give each host empty shared memory, which only this process and its children see."""
    _check(_LIBC.unshare(_CLONE_NEWNS))
    _check(_LIBC.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None))
    for name in names:
        (directory / name).mkdir(exist_ok=True)
        _check(_LIBC.mount(b"tmpfs", bytes(directory / name), b"tmpfs", 0, b"size=2g"))


def enter_host(directory, name):
    """Move this process to one of those hosts, where it uses the host node of the same name."""
    _check(_LIBC.unshare(_CLONE_NEWNS | _CLONE_NEWUTS))
    _check(_LIBC.mount(bytes(directory / name), b"/dev/shm", None, _MS_BIND, None))
    socket.sethostname(name)
    os.environ["KVORUM_HOST"] = name


def _check(status):
    if status:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
