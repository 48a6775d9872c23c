"""Uses the locks of several libraries. It passes against Valkey too. Usage: locks.py PORT"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import aiocache
import django
import redis
import valkey
from aiocache.lock import OptimisticLock, OptimisticLockError, RedLock
from django.conf import settings
from django.core.cache import caches

port = int(sys.argv[1])
backends = {"default": "django_redis.cache.RedisCache", "valkey": "django_valkey.cache.ValkeyCache"}
settings.configure(CACHES={name: {"BACKEND": backend, "LOCATION": f"redis://127.0.0.1:{port}/0"} for name, backend in backends.items()})
django.setup()
client = redis.Redis("127.0.0.1", port)
raises = TestCase().assertRaises

Lock = redis.lock.Lock | valkey.lock.Lock
NOT_OWNED = (redis.exceptions.LockNotOwnedError, valkey.exceptions.LockNotOwnedError)


def minutes_left(name: str) -> int:
    """Returns the rounded TTL, or the negative reply to TTL."""
    seconds = client.ttl(name)
    return round(seconds / 60) if seconds >= 0 else seconds


def check_lock(lock: Lock, rival: Lock) -> None:
    """Both locks have the same name, and a timeout of ten minutes."""
    assert lock.acquire(blocking=False) and lock.owned() and not rival.acquire(blocking=False)
    assert lock.extend(1200) and minutes_left(lock.name) == 30
    assert lock.extend(-600) and minutes_left(lock.name) == 20
    assert lock.extend(3600, replace_ttl=True) and minutes_left(lock.name) == 60
    assert lock.reacquire() and minutes_left(lock.name) == 10

    client.delete(lock.name)
    assert rival.acquire(blocking=False)
    for action in (lambda: lock.extend(1200), lock.reacquire, lock.release):
        with raises(NOT_OWNED):
            action()
    assert rival.owned() and minutes_left(lock.name) == 10

    client.persist(lock.name)
    with raises(NOT_OWNED):
        rival.extend(600)
    assert rival.reacquire() and minutes_left(lock.name) == 10
    rival.release()
    assert not lock.locked()


def check_past_expiry(lock: Lock, expected_minutes: int) -> None:
    """A TTL that is not positive removes the lock of valkey-py, but redis-py ignores it."""
    for script, arguments in [(lock.lua_extend, [-700_000, 0]), (lock.lua_extend, [0, 1]), (lock.lua_reacquire, [0])]:
        client.set(lock.name, "me", ex=600)
        assert script([lock.name], ["other", *arguments]) == 0 and minutes_left(lock.name) == 10
        assert script([lock.name], ["me", *arguments]) == 1 and minutes_left(lock.name) == expected_minutes


def add_one(_: int) -> None:
    with client.lock("guard", timeout=600, sleep=0.01):
        client.set("total", int(client.get("total") or 0) + 1)


async def check_asynchronous_locks() -> None:
    async with redis.asyncio.Redis(host="127.0.0.1", port=port) as connection, connection.lock("async", timeout=600) as lock:
        assert await lock.extend(600) and minutes_left("async") == 20
    assert not client.exists("async")

    async with aiocache.RedisCache(endpoint="127.0.0.1", port=port) as cache:
        async with RedLock(cache, "page", lease=600):
            assert minutes_left("page-lock") == 10
        assert not client.exists("page-lock")

        await cache.set("page", "first", ttl=60)
        for ttl, expected_minutes in [(600, 10), (1200.0, 20), (None, -1)]:
            async with OptimisticLock(cache, "page") as optimistic:
                assert await optimistic.cas(str(ttl), ttl=ttl) and minutes_left("page") == expected_minutes
                with raises(OptimisticLockError):
                    await optimistic.cas("stale")
            assert await cache.get("page") == str(ttl)


other_client = valkey.Valkey("127.0.0.1", port)
for number, factory in enumerate([client, other_client, caches["default"], caches["valkey"]]):
    check_lock(*(factory.lock(f"lock-{number}", timeout=600) for _ in range(2)))
check_past_expiry(client.lock("past"), expected_minutes=10)
check_past_expiry(other_client.lock("past"), expected_minutes=-2)

with ThreadPoolExecutor(4) as pool:
    list(pool.map(add_one, range(40)))
assert client.get("total") == b"40"

release = client.lock("any").lua_release
assert client.incr("counter") == 1 and [release(["counter"], [owner]) for owner in ("01", "1", "1")] == [0, 1, 0]
client.sadd("set", "me")
with TestCase().assertRaisesRegex(redis.ResponseError, "WRONGTYPE"):
    release(["set"], ["me"])

asyncio.run(check_asynchronous_locks())
print("passed")
