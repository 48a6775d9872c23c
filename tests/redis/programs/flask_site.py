"""Uses Flask-Session and Flask-Caching at two sites. Usage: flask_site.py PHASE PORT PORT"""

import sys
from pathlib import Path

from flask import Flask, session
from flask_caching import Cache
from flask_session import Session
from redis import Redis


def create_site(port):
    app, url = Flask(__name__), f"redis://local:any@127.0.0.1:{port}/1"
    app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url(url))
    Session(app)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})

    @app.get("/login/<user>")
    def login(user):
        session["user"] = user
        return "welcome"

    @app.get("/logout")
    def logout():
        session.clear()
        return "goodbye"

    app.add_url_rule("/", "user", lambda: session.get("user", "nobody"))
    app.add_url_rule("/count", "count", lambda: str(cache.cache.inc("count")))
    return app


def visit(site, browser, path):
    """Sends a request with the browser's cookie, which is kept in a file."""
    client, cookie_file = site.test_client(), Path(browser)
    if cookie_file.exists():
        client.set_cookie("session", cookie_file.read_text())
    text = client.get(path).text
    if cookie := client.get_cookie("session"):
        cookie_file.write_text(cookie.value)
    return text


phase, *ports = sys.argv[1:]
east, west = map(create_site, ports)

if phase == "before":
    visit(east, "ada", "/login/ada")
    visit(west, "bob", "/login/bob")
elif phase == "during":
    assert visit(west, "ada", "/") == visit(east, "ada", "/") == "ada"
    visit(east, "bob", "/logout")
    visit(west, "eve", "/login/eve")
    assert visit(east, "eve", "/") == "nobody"
    assert visit(east, "guest", "/count") == visit(west, "guest", "/count") == "1"
else:
    for site in (east, west):
        assert [visit(site, browser, "/") for browser in ["ada", "bob", "eve"]] == ["ada", "nobody", "eve"]
    assert visit(west, "guest", "/count") == "3"
print(phase, "passed")
