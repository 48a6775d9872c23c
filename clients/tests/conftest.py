"""Defines the fixtures. A test that takes `connect` or `kv` runs once with each client."""

import os
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import mangrove
from asynchronous import Loop
from javascript import Driver, Remote
from servers import Cluster, Connect, Mock

for name in [name for name in os.environ if name.startswith("MANGROVE_")]:
    del os.environ[name]


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("node"), 1)


@pytest.fixture(params=["python", "asyncio", "javascript"])
def connect(request: pytest.FixtureRequest, cleanup: ExitStack) -> Connect:
    def connect_javascript(**options: Any) -> Any:
        driver = Driver()
        cleanup.enter_context(driver.process)
        cleanup.callback(driver.stop)
        return Remote(driver, 0).connect(**options)

    if request.param == "asyncio":
        return Loop(cleanup).connect
    return mangrove.Client if request.param == "python" else connect_javascript


@pytest.fixture
def kv(connect: Connect, node: Cluster) -> mangrove.Client:
    return connect(endpoints=node.urls)


@pytest.fixture
def key() -> str:
    """Returns a key or prefix that no other test uses."""
    return uuid.uuid4().hex


@pytest.fixture
def mock(cleanup: ExitStack) -> Mock:
    return Mock(cleanup)
