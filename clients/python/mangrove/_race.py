"""Lets a caller wait for background tasks, which keep running if that caller is cancelled or interrupted."""

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from ._errors import MangroveError
from ._runtime import Runtime

T = TypeVar("T")


class Race(Generic[T]):
    """The first outcome of several tasks. `ended` is set once there is one."""

    def __init__(self, runtime: Runtime) -> None:
        self.ended = runtime.signal()
        self._runtime = runtime
        self._outcomes: list[tuple[T] | Exception] = []

    def start(
        self, name: str, task: Callable[[], Awaitable[T]], is_final: Callable[[Exception], bool] = lambda _: True
    ) -> None:
        """Starts a task, whose error is ignored unless `is_final` accepts it."""

        async def run() -> None:
            try:
                self._end((await task(),))
            except Exception as error:
                if is_final(error):
                    self.fail(error)
            except BaseException:
                self.fail(MangroveError("the client is closed, or its tasks were cancelled"))
                raise

        self._runtime.spawn(name, run(), is_short=True)

    def fail(self, error: Exception) -> None:
        """Ends the race with this error, unless it has an outcome."""
        self._end(error)

    async def result(self) -> T:
        while not await self.ended.wait_for(60):
            pass
        if isinstance(outcome := self._outcomes[0], Exception):
            raise outcome
        return outcome[0]

    def _end(self, outcome: tuple[T] | Exception) -> None:
        self._outcomes.append(outcome)
        self.ended.set()
