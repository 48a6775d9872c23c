"""Checks that django-redis and django-valkey report an increment that a node fails, and send nothing in its place.

Usage: django_failed_counter.py PORT
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import redis
import valkey
from django.conf import settings
from django.core.cache import caches

ADDRESS = f"127.0.0.1:{sys.argv[1]}/0"
OPTIONS = {"SOCKET_TIMEOUT": 60}
settings.configure(
    CACHES={
        "default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{ADDRESS}", "OPTIONS": OPTIONS},
        "valkey": {"BACKEND": "django_valkey.cache.ValkeyCache", "LOCATION": f"valkey://{ADDRESS}", "OPTIONS": OPTIONS},
    }
)


def check(alias, client):
    with mock.patch.object(client, "execute_command", autospec=True, side_effect=client.execute_command) as spy:
        for ignore_key_check in False, True:
            try:
                number = caches[alias].incr("invoice", ignore_key_check=ignore_key_check)
            except (redis.RedisError, valkey.ValkeyError):
                continue
            raise AssertionError(f"{alias} has returned {number}")
    commands = [call.args[1] for call in spy.call_args_list]
    assert commands == ["EVAL", "EVAL"], commands


# Both start at once, because only the first writes to a hung disk have an unknown outcome.
with ThreadPoolExecutor() as pool:
    list(pool.map(check, ["default", "valkey"], [redis.Redis, valkey.Valkey]))
print("passed")
