"""Uses Django's cache, its sessions and django-ratelimit at two sites. Usage: django_site.py PHASE PORT PORT"""

import sys
from pathlib import Path

import django
from django.conf import settings

phase, *ports = sys.argv[1:]
backend = "django.core.cache.backends.redis.RedisCache"
sites = {name: {"BACKEND": backend, "LOCATION": f"redis://local:any@127.0.0.1:{port}/1"} for name, port in zip(["east", "west"], ports)}
settings.configure(SECRET_KEY="test", CACHES={"default": sites["east"], **sites})
django.setup()

from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.test import RequestFactory
from django_ratelimit.core import get_usage

east, west = caches["east"], caches["west"]


def session(site, key=None):
    settings.SESSION_CACHE_ALIAS = site
    return SessionStore(key)


def log_in(site, user):
    store = session(site)
    store["user"] = user
    store.save()
    Path(user).write_text(store.session_key)


def session_of(site, user):
    return session(site, Path(user).read_text())


def count_request(site):
    settings.RATELIMIT_USE_CACHE = site
    request = RequestFactory().get("/")
    return get_usage(request, group="login", key="ip", rate="3/3650d", increment=True)


if phase == "before":
    east.set_many({"page": {"title": "Home"}, "hits": 0, "old": 1}, timeout=600)
    assert not east.add("page", "other") and east.add("new", "value", timeout=None) and east.touch("new", 600)
    assert east.get_many(["page", "missing"]) == {"page": {"title": "Home"}}
    log_in("east", "ada")
    log_in("west", "bob")
    assert count_request("east")["count"] == 1
elif phase == "during":
    assert east.incr("hits", 2) == 2 and west.incr("hits", 3) == 3
    assert east.delete("old") and west.touch("old", 3600)
    assert session_of("west", "ada")["user"] == "ada"
    session_of("east", "bob").flush()
    log_in("west", "eve")
    assert [count_request(site)["count"] for site in sites] == [2, 2]
else:
    for site in sites:
        assert caches[site].get("hits") == 5 and not caches[site].has_key("old")
        assert [session_of(site, user).get("user") for user in ["ada", "bob", "eve"]] == ["ada", None, "eve"]
    assert count_request("west")["should_limit"]
    west.clear()
    assert west.get("page") is None
print(phase, "passed")
