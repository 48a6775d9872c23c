"""Uses django-redis's counters, and django-ratelimit on top of them. Usage: django_redis_limiter.py PORT"""

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import django
from django.conf import settings
from django.core.cache import cache
from django.test import RequestFactory
from django_ratelimit.core import is_ratelimited

location = f"redis://127.0.0.1:{sys.argv[1]}/0"
settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": location}})
django.setup()


def is_allowed(_: int) -> bool:
    cache.incr("requests", ignore_key_check=True)
    return not is_ratelimited(RequestFactory().get("/"), group="login", key="ip", rate="100/3650d", increment=True)


with ThreadPoolExecutor(8) as pool:
    allowed = sum(pool.map(is_allowed, range(300)))
assert allowed == 100, allowed
assert cache.incr("requests") == 301

cache.set("stock", 1, timeout=600)
assert cache.decr("stock") == 0 and cache.incr("stock", 5) == 5 and 0 < cache.ttl("stock") <= 600
cache.clear()
with TestCase().assertRaisesRegex(ValueError, "not found"):
    cache.incr("stock")
assert not cache.has_key("stock")
print("passed")
