"""Uses django-redis's and django-valkey's counters, and django-ratelimit. Usage: django_redis_limiter.py PORT"""

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import django
from django.conf import settings
from django.core.cache import cache, caches
from django.test import RequestFactory
from django_ratelimit.core import is_ratelimited

location = f"redis://127.0.0.1:{sys.argv[1]}/0"
backends = {"default": "django_redis.cache.RedisCache", "valkey": "django_valkey.cache.ValkeyCache"}
settings.configure(CACHES={name: {"BACKEND": backend, "LOCATION": location} for name, backend in backends.items()})
django.setup()


def is_allowed(_: int) -> bool:
    cache.incr("requests", ignore_key_check=True)
    return not is_ratelimited(RequestFactory().get("/"), group="login", key="ip", rate="100/3650d", increment=True)


with ThreadPoolExecutor(8) as pool:
    allowed = sum(pool.map(is_allowed, range(300)))
assert allowed == 100, allowed
assert cache.incr("requests") == 301

caches["valkey"].set("hits", 0)
with ThreadPoolExecutor(8) as pool:
    counts = pool.map(lambda number: caches["valkey"].incr("hits", ignore_key_check=number % 2 == 0), range(200))
assert sorted(counts) == list(range(1, 201))

cache.set("stock", 1, timeout=600)
assert cache.decr("stock") == 0 and cache.incr("stock", 5) == 5 and 0 < cache.ttl("stock") <= 600
cache.clear()
with TestCase().assertRaisesRegex(ValueError, "not found"):
    cache.incr("stock")
assert not cache.has_key("stock")
print("passed")
