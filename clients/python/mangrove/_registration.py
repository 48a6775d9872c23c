"""Keeps a key alive while its process runs."""

import os
import threading
import time
from dataclasses import replace

from ._errors import MangroveError
from ._transport import ATTEMPT_TIMEOUT, Request, Transport
from ._wire import duration, encode_value, key_target, read_write_result

RETRY_INTERVAL = 0.5


class Registration:
    """A key that a thread renews. It belongs to the process that created it, and not to that process's children.

    `error` is the reason why the last renewal or the final delete failed, or None.
    """

    def __init__(self, transport: Transport, key: str | bytes, value: str | bytes, ttl: float) -> None:
        body, content_type = encode_value(value)
        # A renewal that meets a silent node must have time left for another one.
        wait = min(ATTEMPT_TIMEOUT, max(ttl / 6, 0.25))
        self._delete = Request("DELETE", key_target(key), read_write_result)
        self._put = Request(
            "PUT",
            key_target(key, ttl=duration(ttl)),
            read_write_result,
            {"Content-Type": content_type},
            body,
            attempt_timeout=wait,
        )
        self._transport = transport
        self._interval = ttl / 3
        self._pid = os.getpid()
        self._closed = threading.Event()
        self.error: MangroveError | None = None
        self._renew()
        self._thread = threading.Thread(target=self._run, name="mangrove-registration", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stops the renewals and deletes the key. If the delete fails, `error` is set, and the key expires."""
        if self._pid != os.getpid() or self._closed.is_set():
            return
        self._closed.set()
        # A renewal in flight could otherwise arrive after the delete.
        self._thread.join()
        try:
            # The context token covers the last renewal even on a node that has not received it yet.
            result, _ = self._transport.send(replace(self._delete, headers={"Mangrove-Context": self._context}))
            if result.siblings:
                self._transport.send(self._delete)
            self.error = None
        except MangroveError as error:
            self.error = error

    def __enter__(self) -> "Registration":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _renew(self) -> None:
        self._due_at = time.monotonic() + self._interval
        result, _ = self._transport.send(self._put, self._closed)
        self._context, self.error = result.context, None

    def _run(self) -> None:
        while not self._closed.wait(self._due_at - time.monotonic()):
            try:
                self._renew()
            except MangroveError as error:
                self.error, self._due_at = error, time.monotonic() + RETRY_INTERVAL
