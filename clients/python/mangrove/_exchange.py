"""Sends one request to one node, and records on its route what the outcome says about that node."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from ._errors import CutOffError, MangroveError, OutcomeUnknownError, UnavailableError, response_error
from ._runtime import ConnectError, Response, Runtime, Signal
from ._settings import Settings
from ._wire import MESSAGE_BYTES_MAX, Reply

T = TypeVar("T")

# All times are in seconds.
ATTEMPT_TIMEOUT = 2.0
SILENCE_TIMEOUT = 5.0
UPLOAD_BYTES_PER_SECOND_MIN = 4000
# A broken connection or a malformed response raises one of these.
RESPONSE_FAILURES = (OSError, ValueError, LookupError, TypeError, AttributeError)


@dataclass
class Route:
    """An endpoint, together with the decision whether its node must reach a majority. A fallback need not."""

    url: str
    is_fallback: bool = False
    responded_at: float = -math.inf
    probed_at: float = -math.inf
    has_failed: bool = False
    # Whether the last exchange failed without a timeout.
    was_refused: bool = False
    # A route is suspect after a request was abandoned, or after its node closed a connection, as a draining node does.
    is_suspect: bool = False
    # Whether the node found no majority for a request. Its readiness shows that only seconds later.
    lacks_majority: bool = False


@dataclass
class Request(Generic[T]):
    method: str
    target: str
    read: Callable[[Reply], T]
    headers: Mapping[str, str | None] = field(default_factory=dict)
    body: bytes | None = None
    # A repeatable request may be sent again even if a node may have executed it.
    repeatable: bool = True
    attempt_timeout: float = ATTEMPT_TIMEOUT
    # An urgent request waits for no free connection, and even as a write for no longer than `attempt_timeout`.
    is_urgent: bool = False
    # No wait lasts beyond this time.
    deadline: float = math.inf
    # Once this is set, an attempt in flight continues, but no other starts.
    withdrawn: Signal | None = None
    # The body of a successful stream stays unread, and `stream` is set to its response.
    is_stream: bool = False
    stream: Response | None = None
    # This is set to the start of the last attempt.
    sent_at: float = -math.inf

    @property
    def is_withdrawn(self) -> bool:
        return self.withdrawn is not None and self.withdrawn.is_set()

    def limit(self, timeout: float) -> float:
        return max(0.001, min(timeout, self.deadline - time.monotonic()))


class Exchanger:
    def __init__(self, runtime: Runtime, settings: Settings, write_timeout: float) -> None:
        self._runtime, self._settings, self._write_timeout = runtime, settings, write_timeout
        self.answered_at = -math.inf

    async def exchange(self, route: Route, request: Request[T], wait: float, should_close: bool) -> T:
        if request.is_withdrawn:
            raise MangroveError("the request was withdrawn")
        request.sent_at = time.monotonic()
        try:
            result = await self._exchange(route, request, wait, should_close)
            self.answered_at = time.monotonic()
            return result
        except MangroveError as error:
            # An error without a type comes from a proxy.
            if error.type:
                self.answered_at = time.monotonic()
            route.lacks_majority = error.type in ("undecided", "outcome-unknown")
            route.has_failed = route.lacks_majority or isinstance(error, OutcomeUnknownError)
            raise
        except RESPONSE_FAILURES as cause:
            if time.monotonic() >= request.deadline:
                route.is_suspect = True
            else:
                route.has_failed, route.was_refused = True, time.monotonic() - request.sent_at < wait
            can_retry = request.repeatable or isinstance(cause, ConnectError)
            raise (UnavailableError if can_retry else OutcomeUnknownError)(f"{route.url} failed: {cause!r}") from cause
        except BaseException:
            # A caller that always cancels before `wait` has passed must still leave a silent node.
            route.is_suspect = True
            raise

    async def _exchange(self, route: Route, request: Request[T], wait: float, should_close: bool) -> T:
        response = await self._start(route, request, wait, should_close)
        route.responded_at, route.has_failed, route.was_refused = time.monotonic(), False, False
        route.is_suspect |= not should_close and response.headers.get("connection", "").lower() == "close"
        try:
            if response.status < 300 and request.is_stream:
                result = request.read(Reply(response.headers, b""))
                request.stream = response
                return result
            body = await read_body(response, request)
        finally:
            if request.stream is not response:
                response.close()
        if response.status < 300:
            return request.read(Reply(response.headers, body))
        if response.status == 503 and response.headers.get("mangrove-majority") == "unreachable":
            raise CutOffError(f"{route.url} is cut off from the majority", "not-ready", 503)
        error = response_error(route.url, response.status, body, request.repeatable)
        error._context = response.headers.get("mangrove-context")
        raise error

    async def _start(self, route: Route, request: Request[T], wait: float, should_close: bool) -> Response:
        headers = {
            **request.headers,
            # Some firewalls refuse a request without it.
            "User-Agent": "mangrove-client",
            "Authorization": f"Bearer {self._settings.token}" if self._settings.token else None,
            "Mangrove-Majority": None if route.is_fallback else "required",
            # A TCP balancer chooses another node only for a new connection.
            "Connection": "close" if should_close else None,
        }
        upload = len(request.body or b"") / UPLOAD_BYTES_PER_SECOND_MIN
        total = request.limit((wait if request.repeatable or request.is_urgent else self._write_timeout) + upload)
        return await self._runtime.request(
            request.method,
            route.url,
            request.target,
            {name: value for name, value in headers.items() if value is not None},
            request.body,
            self._settings.tls,
            (min(wait, total), total),
        )


async def read_body(response: Response, request: Request[T]) -> bytes:
    body = bytearray()
    while not response.is_complete:
        body += await response.read(request.limit(SILENCE_TIMEOUT))
        if len(body) > MESSAGE_BYTES_MAX:
            raise ValueError("the response is too long")
        if not response.is_complete and time.monotonic() >= request.deadline:
            raise TimeoutError("the response did not end in time")
    return bytes(body)
