"""Lets an engine sleep while all its requests wait for the cache.

vLLM learns of an ended transfer only in a step, so it would take an empty one every millisecond.
Those steps cost CPU time, and keep the GIL from the transfers. Instead, the scheduler waits on a
datagram socket before such a step. Whatever may let a request continue sends a byte to it: a
worker, a lookup, a prefetch, or the thread that receives the engine's input.
"""

from __future__ import annotations

import contextlib
import secrets
import select
import socket
from collections.abc import Callable
from typing import Any, Final

from kvorum.client.engines.vllm.engine.hooks import intercept
from kvorum.client.engines.vllm.provenance.steps import Steps

_WAIT_S: Final = 0.05
"""Time limits are checked only in steps."""
_POLL_S: Final = 0.005
"""The wait if something that sends no wake-up may let a request continue."""


class Waker:
    """Sends wake-ups to the `IdleWait` with an `address`. Thread-safe, and never blocks.

    Attributes:
        has_failed: whether one was lost, as from another machine or network namespace.
    """

    def __init__(self, address: bytes) -> None:
        self.has_failed = False
        self._address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def wake(self) -> None:
        """Make the scheduler take a step."""
        try:
            self._socket.sendto(b"\0", self._address)
        except BlockingIOError:
            pass  # earlier wake-ups are still unread
        except OSError:
            self.has_failed = True

    def close(self) -> None:
        """Release the socket. Later wake-ups are lost."""
        self._socket.close()


class IdleWait:
    """The scheduler's end. Only `wake` may be called by other threads.

    Invariant: it waits only after a step that was planned after the last change has ended, and has
    had no tokens. So vLLM has seen that change, and no step in flight has a result of it.

    Attributes:
        address: for a `Waker`, in Linux's abstract namespace.
        is_enabled: False if other data-parallel engines may wait for this one's steps.
        must_poll: set if the wake-ups of a worker do not arrive.
    """

    def __init__(self, steps: Steps, *, is_enabled: bool = True) -> None:
        self.address = b"\0kvorum-" + secrets.token_hex(16).encode()
        self.is_enabled = is_enabled
        self.must_poll = False
        self._steps = steps
        self._awake_step = 0
        self._watches_input = False
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        with contextlib.suppress(OSError):  # the wakers then fail, and the scheduler polls
            self._socket.bind(self.address)
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._waker = Waker(self.address)

    def watch_input(self, queue: Any) -> None:
        """Wake up for the new requests, aborts and calls in the engine core's `input_queue`."""

        def put(put: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            put(*args, **kwargs)
            self.wake()

        intercept(queue, "put", put)
        self._watches_input = True

    def wake(self, _: object = None) -> None:
        """End the current wait, or else the next one. It can be the callback of a future."""
        self._waker.wake()

    def stay_awake(self, steps: int = 1) -> None:
        """Do not wait until this many steps after the last planned one have ended."""
        self._awake_step = max(self._awake_step, self._steps.planned + steps)

    @property
    def may_wait(self) -> bool:
        """Whether the next step would be as empty as the last one."""
        return self.is_enabled and self._steps.ended >= self._awake_step

    def wait(self, *, has_other_events: bool) -> None:
        """Wait for a wake-up, for a limited time."""
        is_complete = self._watches_input and not (self.must_poll or self._waker.has_failed)
        timeout_s = _WAIT_S if is_complete and not has_other_events else _POLL_S
        if self._poll.poll(1000 * timeout_s):
            self.stay_awake()
            with contextlib.suppress(BlockingIOError):
                while True:
                    self._socket.recv(1)

    def close(self) -> None:
        """Release the sockets."""
        self._waker.close()
        self._socket.close()
