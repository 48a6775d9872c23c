"""Uses Flask-Limiter. Usage: flask_limits.py PORT"""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

from flask import Flask
from flask_limiter import Limiter
from limits.storage import RedisStorage
from redis import Redis, ResponseError

url = f"redis://127.0.0.1:{sys.argv[1]}/0"


def create_site(strategy: str) -> Flask:
    app = Flask(__name__)
    app.testing = True
    app.add_url_rule("/", "home", lambda: "welcome")
    Limiter(lambda: "ada", app=app, default_limits=["20/hour"], storage_uri=url, strategy=strategy, headers_enabled=True)
    return app


site = create_site("fixed-window")
with ThreadPoolExecutor(8) as pool:
    statuses = Counter(pool.map(lambda _: site.test_client().get("/").status_code, range(100)))
assert statuses == {200: 20, 429: 80}, statuses

client = Redis.from_url(url)
(key,) = client.keys()
assert 3000 < client.ttl(key) <= 3600
assert client.script_exists(client.script_load(RedisStorage.SCRIPT_INCR_EXPIRE), "0" * 40) == [True, False]
for other_strategy in ["moving-window", "sliding-window-counter"]:
    with TestCase().assertRaisesRegex(ResponseError, "unknown script"):
        create_site(other_strategy).test_client().get("/")
print("passed")
