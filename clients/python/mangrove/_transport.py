"""Chooses a route for each request, and retries where that is safe.

A probe is a request for `/readyz`, which shows whether a route works and risks no write. A search probes all endpoints.
"""

import itertools
import math
import random
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from ._errors import AccessDeniedError, CutOffError, MangroveError, UnavailableError
from ._exchange import ATTEMPT_TIMEOUT, Exchanger, Request, Route
from ._log import logger
from ._runtime import Runtime, Semaphore, Signal
from ._settings import Settings

T = TypeVar("T")

# All times are in seconds.
PROBE_INTERVAL = 1.0
RELOAD_INTERVAL = 1.0
FALLBACK_SEARCH_INTERVAL = 2.0
SAME_ROUTE_RETRIES = 5
# The nodes are probed if a clean-up takes longer than this.
CLEAN_UP_PROBE_DELAY = 0.1
# The wait for it ends after the first of these times if no node responds, and otherwise after the second.
CLEAN_UP_TIME_OFFLINE = 0.8
CLEAN_UP_TIME_MAX = 5.0


def backoff(failures: int) -> float:
    return min(1.0, 0.1 * 2.0 ** min(failures, 4)) * random.uniform(0.5, 1)


def is_outside_scope(error: MangroveError | None) -> bool:
    return error is not None and error.type == "outside-scope"


@dataclass
class Probe:
    """A probe that all requests share while it runs. Its `route` ends up as a fallback if the node is not ready."""

    route: Route
    is_done: bool = False
    error: MangroveError | None = None
    waiters: list[Signal] = field(default_factory=list)


@dataclass
class Scope:
    """The state that belongs to one process or event loop, by URL."""

    probes: dict[str, Probe] = field(default_factory=dict)
    permits: dict[str, Semaphore] = field(default_factory=dict)


class Search:
    """Returns the ready nodes of the majority as they respond, and then the other live nodes as fallbacks.

    The node at `doubted_url` is returned among the fallbacks even if it is ready.
    """

    def __init__(
        self,
        probes: Iterable[Probe],
        changed: Signal,
        wait: float,
        errors: dict[str, MangroveError],
        doubted_url: str | None = None,
    ) -> None:
        self._pending, self._changed, self._errors = list(probes), changed, errors
        self._doubted_url = doubted_url
        self._ends_at = time.monotonic() + wait
        for probe in self._pending:
            probe.waiters.append(changed)

    async def next(self) -> Route | None:
        while True:
            self._changed.clear()
            is_running = not all(probe.is_done for probe in self._pending)
            for probe in self._pending:
                if probe.is_done and probe.error:
                    self._errors[probe.route.url] = probe.error
            trusted = (probe for probe in self._pending if probe.route.url != self._doubted_url)
            if ready := next((probe for probe in trusted if probe.is_done and not probe.error), None):
                self._pending.remove(ready)
                return ready.route
            if not is_running or not await self._changed.wait_for(self._ends_at - time.monotonic()):
                break
        while self._pending:
            probe = self._pending.pop(0)
            if probe.is_done and not probe.route.has_failed:
                return probe.route
            self._errors[probe.route.url] = probe.error or UnavailableError(f"{probe.route.url} did not respond")
        return None


class Transport:
    """Threads share a transport without a lock, which a fork could copy while it is held. A race costs a probe."""

    def __init__(self, runtime: Runtime, settings: Settings, timeout: float, connections_max: int) -> None:
        self.runtime, self.timeout, self.is_closed = runtime, timeout, False
        self._settings, self._connections_max = settings, connections_max
        self._exchanger = Exchanger(runtime, settings, timeout)
        self._route = Route(settings.urls[0])
        self._searched_at = self._reloaded_at = -math.inf

    async def send(
        self, request: Request[T], stop: Signal | None = None, retry_for: float | None = None
    ) -> tuple[T, Route]:
        """Tries all routes in rounds, until one works, the time is up or `stop` is set."""
        for name, value in {**request.headers, "Authorization": self._settings.token}.items():
            if value and not (value.isascii() and value.isprintable()):
                raise ValueError(f"the header {name} must be printable ASCII")
        started_at = time.monotonic()
        ends_at = started_at + (self.timeout if retry_for is None else retry_for)
        errors: dict[str, MangroveError] = {}
        for rounds in itertools.count():
            if self.is_closed or request.is_withdrawn:
                raise MangroveError("the client is closed" if self.is_closed else "the request was withdrawn")
            earlier_errors = errors.copy()
            # Later rounds wait longer, in case the nodes are slow rather than dead.
            wait = min(self.timeout, max(request.attempt_timeout, (time.monotonic() - started_at) / 2))
            if outcome := await self._try_routes(request, wait, ends_at, errors, is_first=not rounds):
                return outcome
            # The deadline has cut this round short, so the previous one has the real causes.
            if time.monotonic() >= request.deadline:
                errors |= earlier_errors
            stop = stop or self.runtime.signal()
            if await stop.wait_for(min(backoff(rounds), ends_at - time.monotonic())) or time.monotonic() >= ends_at:
                break
        cause = max(errors.values(), key=lambda error: (not is_outside_scope(error), error.type is not None))
        raise UnavailableError("; ".join(map(str, errors.values())), cause.type, cause.status) from cause

    async def send_directly(self, request: Request[T], offset: int) -> T:
        """Tries only the endpoint that is `offset` places after the current one, without a probe."""
        if self.is_closed:
            raise MangroveError("the client is closed")
        current, urls, now = self._route, self._settings.urls, time.monotonic()
        position = urls.index(current.url) if current.url in urls else 0
        route = Route(urls[(position + offset) % len(urls)], current.is_fallback, responded_at=now)
        return await self._attempt(route, request, request.attempt_timeout, now)

    def current_route(self) -> Route:
        """Returns the route that worked last. If that is a fallback, a background task looks for a better one."""
        if self._route.is_fallback and time.monotonic() - self._searched_at > FALLBACK_SEARCH_INTERVAL:
            self._searched_at = time.monotonic()
            self.runtime.spawn("search", self._leave_fallback(), is_short=True)
        return self._route

    async def wait_for_clean_up(self, ends: Sequence[Signal]) -> None:
        """Waits for tasks that delete keys, within the time that a program has to stop."""
        started_at = time.monotonic()

        async def have_ended_after(seconds: float) -> bool:
            for end in ends:
                if not await end.wait_for(started_at + seconds - time.monotonic()):
                    return False
            return True

        if await have_ended_after(CLEAN_UP_PROBE_DELAY) or self.is_closed:
            return
        for url in self._settings.urls:
            self._probe(url, ATTEMPT_TIMEOUT, should_close=False)
        if not await have_ended_after(CLEAN_UP_TIME_OFFLINE) and self._exchanger.answered_at >= started_at:
            await have_ended_after(CLEAN_UP_TIME_MAX)

    async def _leave_fallback(self) -> None:
        previous = self._route
        best = await self._search(ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT, {}).next()
        if best and not best.is_fallback:
            self._adopt(best, previous)

    async def _try_routes(
        self, request: Request[T], wait: float, ends_at: float, errors: dict[str, MangroveError], is_first: bool
    ) -> tuple[T, Route] | None:
        current, urls, search = self.current_route(), self._settings.urls, None
        known = [] if current.has_failed else [current]
        while True:
            # After a refusal, also of another request, a stream tries the next endpoint before any probe.
            if not known and is_first and request.is_stream and current.was_refused and not current.is_fallback:
                position = urls.index(current.url) + 1 if current.url in urls else 0
                known, is_first = [Route(urls[position % len(urls)])], False
            if known:
                route = known.pop()
            else:
                search = search or self._search(wait, request.limit(wait), errors)
                if not (found := await search.next()):
                    return None
                route = found
            try:
                result = await self._attempt(route, request, wait, ends_at)
            except UnavailableError as error:
                errors[route.url] = error
                if time.monotonic() >= request.deadline:
                    return None
            except MangroveError as error:
                # The refusal of a scoped follower is final only once all endpoints have given it.
                if is_outside_scope(error):
                    errors[route.url] = error
                    if not all(is_outside_scope(errors.get(url)) for url in urls):
                        continue
                self._adopt(route, current)
                raise
            else:
                self._adopt(route, current)
                return result, route

    def _adopt(self, route: Route, previous: Route) -> None:
        # A request that ends late must not undo the choice that another has made meanwhile.
        if self._route is previous or self._route.has_failed:
            if route.url != self._route.url:
                logger.info("The client moves from %s to %s.", self._route.url, route.url)
            self._route = route

    async def _attempt(self, route: Route, request: Request[T], wait: float, ends_at: float) -> T:
        if request.is_stream:
            return await self._exchange(route, request, wait)
        if request.is_urgent:
            await self._check(route, request, wait)
            return await self._exchange(route, request, wait)
        permits = self.runtime.local(Scope).permits
        permit = permits.get(route.url) or permits.setdefault(route.url, self.runtime.semaphore(self._connections_max))
        if not await permit.acquire_within(ends_at - time.monotonic()):
            raise UnavailableError(f"all {self._connections_max} connections to {route.url} are busy")
        try:
            await self._check(route, request, wait)
            return await self._exchange(route, request, wait)
        finally:
            permit.release()

    async def _check(self, route: Route, request: Request[T], wait: float) -> None:
        """Raises an error if the request should avoid this route."""
        if route.has_failed:
            raise UnavailableError(f"{route.url} has failed another request")
        now = time.monotonic()
        # A pooled connection to a dead machine would accept the write, whose outcome would then be unknown.
        is_idle = not request.repeatable and now - route.responded_at > PROBE_INTERVAL
        if not is_idle and not (route.is_suspect and not route.is_fallback and now - route.probed_at > PROBE_INTERVAL):
            return
        probe, errors = self._probe(route.url, wait, should_close=False), dict[str, MangroveError]()
        if not await Search([probe], self.runtime.signal(), request.limit(wait), errors).next():
            raise errors[route.url]
        route.responded_at = route.probed_at = time.monotonic()
        route.is_suspect = False
        # The request itself finds out if the node is cut off, and then tries a balancer's other nodes.
        if probe.error and not isinstance(probe.error, CutOffError) and not route.is_fallback:
            route.has_failed = True
            raise probe.error

    async def _exchange(self, route: Route, request: Request[T], wait: float) -> T:
        should_close = False
        for _ in range(SAME_ROUTE_RETRIES):
            token = self._settings.token
            try:
                return await self._exchanger.exchange(route, request, wait, should_close)
            except CutOffError:
                # The endpoint may be a balancer, which has other nodes.
                should_close = True
            except AccessDeniedError:
                self._settings.reload()
                if self._settings.token == token:
                    raise
        return await self._exchanger.exchange(route, request, wait, should_close)

    def _search(self, wait: float, patience: float, errors: dict[str, MangroveError]) -> Search:
        # The failure may be due to a replaced member, CA or client certificate.
        if time.monotonic() - self._reloaded_at > RELOAD_INTERVAL:
            self._reloaded_at = time.monotonic()
            self._settings.reload()
        urls = sorted(self._settings.urls, key=lambda url: url != self._route.url)
        probes = [self._probe(url, wait, self._route.is_fallback) for url in urls]
        doubted_url = self._route.url if self._route.lacks_majority else None
        return Search(probes, self.runtime.signal(), patience, errors, doubted_url)

    def _probe(self, url: str, wait: float, should_close: bool) -> Probe:
        probes, new = self.runtime.local(Scope).probes, Probe(Route(url))

        async def run() -> None:
            try:
                await self._exchanger.exchange(new.route, Request("GET", "/readyz", bool), wait, should_close)
            except UnavailableError as error:
                # An error without a type does not come from a node.
                new.error, new.route.is_fallback, new.route.has_failed = error, True, error.type is None
                if new.route.has_failed and self._route.url == url:
                    self._route.has_failed = True
            except MangroveError:
                pass  # A proxy may expose only the paths below /v1.
            finally:
                new.route.probed_at, new.is_done = time.monotonic(), True
                del probes[url]
                for waiter in new.waiters:
                    waiter.set()

        probe = probes.setdefault(url, new)
        if probe is new:
            self.runtime.spawn("probe", run(), is_short=True)
        return probe
