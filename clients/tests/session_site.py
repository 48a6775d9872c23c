"""Serves a login and a page with the manual's recipe for extending sessions: session_site.py FRAMEWORK REDIS_URL

After the login, each line of input requests the page, and gets its status, its text and whether it has set a cookie.
"""

import importlib
import sys
from typing import Any

framework, url = sys.argv[1:]
urlpatterns: list[Any] = []


def flask_browser() -> Any:
    flask, redis = map(importlib.import_module, ("flask", "redis"))
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(url), SESSION_REFRESH_EACH_REQUEST=False)
    importlib.import_module("flask_session").Session(app)
    app.after_request(importlib.import_module("flask_sessions").extend_session)
    app.add_url_rule("/", "page", lambda: flask.session.get("user", "nobody"))
    app.add_url_rule("/login", "login", lambda: flask.session.setdefault("user", "ada"))
    return app.test_client()


def django_browser() -> Any:
    django, conf, http, urls = (importlib.import_module(f"django{name}") for name in ("", ".conf", ".http", ".urls"))
    conf.settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["testserver"],
        ROOT_URLCONF=__name__,
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django_sessions.extend_session"],
    )
    django.setup()
    urlpatterns.append(urls.path("", lambda request: http.HttpResponse(request.session.get("user", "nobody"))))
    urlpatterns.append(urls.path("login", lambda request: http.HttpResponse(request.session.setdefault("user", "ada"))))
    return importlib.import_module("django.test").Client(raise_request_exception=False)


browser = flask_browser() if framework == "flask" else django_browser()
browser.get("/login")
for _ in sys.stdin:
    page = browser.get("/")
    has_cookie = bool(page.headers.get("Set-Cookie") or getattr(page, "cookies", None))
    print(page.status_code, page.text[:3], has_cookie, flush=True)
