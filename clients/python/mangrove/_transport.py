"""Chooses an endpoint for each request, and retries where that is safe.

A route is an endpoint together with the decision whether its node must reach a majority. A fallback is a route
without that requirement. A probe is a request for `/readyz`, which shows whether a route works and risks no write.
"""

import math
import os
import queue
import random
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Generic, TypeVar
from urllib.parse import urlsplit

import urllib3
from urllib3.exceptions import ConnectTimeoutError, HTTPError, NewConnectionError

from ._errors import CutOffError, MangroveError, OutcomeUnknownError, UnavailableError, response_error
from ._wire import read_body

T = TypeVar("T")

# All times are in seconds.
ATTEMPT_TIMEOUT = 2.0
SILENCE_TIMEOUT = 5.0
PROBE_AFTER_IDLE = 1.0
FALLBACK_PROBE_INTERVAL = 2.0
UPLOAD_BYTES_PER_SECOND_MIN = 4000
CUT_OFF_RETRIES = 3
# A broken connection or a malformed response raises one of these.
RESPONSE_FAILURES = (HTTPError, OSError, ValueError, LookupError, TypeError, AttributeError)


@dataclass
class TlsFiles:
    ca: str | os.PathLike[str] | None
    cert: str | os.PathLike[str] | None
    key: str | os.PathLike[str] | None


@dataclass
class Route:
    url: str
    is_fallback: bool = False
    responded_at: float = -math.inf
    has_failed: bool = False
    # Whether the last exchange failed without a timeout.
    was_refused: bool = False


@dataclass
class Request(Generic[T]):
    method: str
    target: str
    read: Callable[[urllib3.BaseHTTPResponse], T]
    headers: Mapping[str, str | None] = field(default_factory=dict)
    body: bytes | None = None
    # A repeatable request may be sent again even if a node may have executed it.
    repeatable: bool = True
    attempt_timeout: float = ATTEMPT_TIMEOUT
    # After a refusal, also of another request, an eager request tries the next endpoint before any probe.
    is_eager: bool = False
    # The transport sets this to the start of the last attempt.
    sent_at: float = -math.inf


def backoff(failures: int) -> float:
    return min(1.0, 0.1 * 2.0 ** min(failures, 4)) * random.uniform(0.5, 1)


def parse_endpoint(endpoint: str) -> str:
    if "@" in endpoint:
        raise ValueError("an endpoint must not contain credentials; use an access token")
    url = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    has_port = url.port or "://" in endpoint
    if url.scheme not in ("http", "https") or not url.hostname or not has_port or url.query or url.fragment:
        raise ValueError(f"the endpoint {endpoint!r} is neither host:port nor an HTTP or HTTPS URL")
    return url.geturl().rstrip("/")


class Transport:
    """Threads share a transport without a lock, which a fork could copy while it is held. A race costs a probe."""

    def __init__(self, endpoints: Sequence[str], token: str, files: TlsFiles, timeout: float) -> None:
        self._urls = [parse_endpoint(endpoint.strip()) for endpoint in endpoints if endpoint.strip()]
        if not self._urls:
            raise ValueError("the list of endpoints is empty")
        self._authorization = f"Bearer {token}" if token else None
        self._files = files
        self._probed_at = -math.inf
        self._route = Route(self._urls[0])
        self.timeout = timeout
        self._create_pool()

    def _create_pool(self) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if any(url.startswith("https:") for url in self._urls):
            if self._files.ca:
                with open(self._files.ca, encoding="ascii", errors="ignore") as file:
                    tls.load_verify_locations(cadata=file.read())
            else:
                tls.load_default_certs()
            if self._files.cert:
                # Without a password, OpenSSL would prompt on the terminal if the key is encrypted.
                tls.load_cert_chain(self._files.cert, self._files.key or None, password="")
        self._pool = urllib3.PoolManager(len(self._urls), maxsize=32, ssl_context=tls, retries=False)
        self._pid = os.getpid()

    def send(
        self, request: Request[T], stop: threading.Event | None = None, timeout: float | None = None
    ) -> tuple[T, Route]:
        """Tries all routes in rounds, until one works, the time is up or `stop` is set."""
        for name, value in {**request.headers, "Authorization": self._authorization}.items():
            if value and not (value.isascii() and value.isprintable()):
                raise ValueError(f"the header {name} must be printable ASCII")
        stop = stop or threading.Event()
        started_at, rounds = time.monotonic(), 0
        deadline = started_at + (self.timeout if timeout is None else timeout)
        errors: dict[str, MangroveError] = {}
        while True:
            # Later rounds wait longer, in case the nodes are slow rather than dead.
            wait = min(self.timeout, max(request.attempt_timeout, (time.monotonic() - started_at) / 2))
            current = self.current_route()
            for route in self._candidates(current, request.is_eager and not rounds, wait, errors):
                try:
                    result = self._attempt(route, request, wait)
                except UnavailableError as error:
                    errors[route.url] = error
                except MangroveError:
                    self._adopt(route, current)
                    raise
                else:
                    self._adopt(route, current)
                    return result, route
            if stop.wait(min(backoff(rounds), deadline - time.monotonic())) or time.monotonic() >= deadline:
                cause = max(errors.values(), key=lambda error: error.type is not None)
                raise UnavailableError("; ".join(map(str, errors.values())), cause.type, cause.status) from cause
            rounds += 1

    def current_route(self) -> Route:
        """Returns the route that worked last. If that is a fallback, a thread looks for a better one."""
        if self._route.is_fallback and time.monotonic() - self._probed_at > FALLBACK_PROBE_INTERVAL:
            self._probed_at = time.monotonic()
            start_thread(self._leave_fallback)
        return self._route

    def _leave_fallback(self) -> None:
        best = next(self._probe_all(ATTEMPT_TIMEOUT, {}), None)
        if best and not best.is_fallback and self._route.is_fallback:
            self._route = best

    def _adopt(self, route: Route, previous: Route) -> None:
        # A request that ends late must not undo the choice that another has made meanwhile.
        if self._route is previous or self._route.has_failed:
            self._route = route

    def _candidates(
        self, current: Route, is_eager: bool, wait: float, errors: dict[str, MangroveError]
    ) -> Iterator[Route]:
        if not current.has_failed:
            yield current
        if is_eager and current.was_refused and not current.is_fallback:
            yield Route(self._urls[(self._urls.index(current.url) + 1) % len(self._urls)])
        yield from self._probe_all(wait, errors)

    def _probe_all(self, wait: float, errors: dict[str, MangroveError]) -> Iterator[Route]:
        """Yields the ready nodes of the majority as they respond, and then the other live nodes as fallbacks."""
        results: queue.SimpleQueue[Route | None] = queue.SimpleQueue()

        def probe(url: str) -> None:
            route = None
            try:
                is_ready = self._probe(Route(url), wait)
                route = Route(url, is_fallback=not is_ready, responded_at=time.monotonic())
            except MangroveError as error:
                errors[url] = error
            finally:
                results.put(route)

        for url in self._urls:
            start_thread(probe, url)
        fallbacks = []
        for route in filter(None, (results.get() for _ in self._urls)):
            if route.is_fallback:
                fallbacks.append(route)
            else:
                yield route
        yield from sorted(fallbacks, key=lambda route: route.url != self._route.url)

    def _probe(self, route: Route, wait: float) -> bool:
        """Returns whether the node is ready, and raises an error if no node responds."""
        try:
            self._exchange(route, Request("GET", "/readyz", read_body), wait)
        except UnavailableError as error:
            if error.type is None:
                raise
            return False
        except MangroveError:
            pass  # A proxy may expose only the paths below /v1.
        return True

    def _attempt(self, route: Route, request: Request[T], wait: float) -> T:
        # A pooled connection to a dead machine would accept the write, whose outcome would then be unknown.
        if not request.repeatable and time.monotonic() - route.responded_at > PROBE_AFTER_IDLE:
            self._probe(route, wait)
        # The endpoint may be a balancer, which has other nodes.
        for _ in range(CUT_OFF_RETRIES):
            with suppress(CutOffError):
                return self._exchange(route, request, wait)
        return self._exchange(route, request, wait)

    def _exchange(self, route: Route, request: Request[T], wait: float) -> T:
        if self._pid != os.getpid():
            self._create_pool()
        majority = None if route.is_fallback else "required"
        headers = {**request.headers, "Authorization": self._authorization, "Mangrove-Majority": majority}
        # urllib3 also applies the connect timeout while it sends the body.
        upload = len(request.body or b"") / UPLOAD_BYTES_PER_SECOND_MIN
        timeout = urllib3.Timeout(connect=wait + upload, read=(wait if request.repeatable else self.timeout) + upload)
        response, request.sent_at = None, time.monotonic()
        try:
            response = self._pool.urlopen(
                request.method,
                route.url + request.target,
                body=request.body,
                headers={name: value for name, value in headers.items() if value is not None},
                timeout=timeout,
                redirect=False,
                preload_content=False,
            )
            route.responded_at, route.has_failed, route.was_refused = time.monotonic(), False, False
            if sock := getattr(response.connection, "sock", None):
                sock.settimeout(SILENCE_TIMEOUT)
            if response.status < 300:
                return request.read(response)
            if response.status == 503 and response.headers.get("Mangrove-Majority") == "unreachable":
                # A TCP balancer chooses another node only for a new connection.
                response.close()
                response.release_conn()
                raise CutOffError(f"{route.url} is cut off from the majority", "not-ready", 503)
            error = response_error(route.url, response.status, read_body(response), request.repeatable)
        except RESPONSE_FAILURES as cause:
            if response:
                response.close()
            route.has_failed, route.was_refused = True, time.monotonic() - request.sent_at < wait
            can_retry = request.repeatable or isinstance(cause, ConnectTimeoutError | NewConnectionError)
            raise (UnavailableError if can_retry else OutcomeUnknownError)(f"{route.url} failed: {cause!r}") from cause
        route.has_failed = isinstance(error, OutcomeUnknownError)
        raise error


def start_thread(function: Callable[..., None], *arguments: object) -> None:
    try:
        threading.Thread(target=function, args=arguments, name="mangrove-probe", daemon=True).start()
    except RuntimeError:
        # Python may refuse new threads in an `atexit` handler, where programs close their registrations.
        function(*arguments)
