"""Uses redis-py at two sites. Usage: redis_py.py PHASE PORT PORT PROTOCOL"""

import sys
from unittest import TestCase

import redis

phase, *ports, protocol = sys.argv[1:]
east, west = (
    redis.Redis("127.0.0.1", int(port), db=1, protocol=int(protocol), client_name="test", decode_responses=True)
    for port in ports
)

if phase == "before":
    assert east.ping() and east.info()["redis_version"] == "7.2.0" and "mangrove_version" in east.info()
    assert east.command()["mset"]["step_count"] == 2
    pipeline = east.pipeline().hset("user", mapping={"name": "Ada", "city": "London"}).expire("user", 600)
    assert pipeline.sadd("tags", "a", "b").set("session", "ada", ex=600).execute() == [2, True, 2, True]

    with east.pubsub() as subscriber:
        subscriber.psubscribe("__keyspace@1__:flag:*")
        assert subscriber.get_message(timeout=30)["type"] == "psubscribe"
        west.set("flag:dark", "on")
        message = subscriber.get_message(timeout=30)
        assert (message["channel"], message["data"]) == ("__keyspace@1__:flag:dark", "set")

    with east.lock("lock", timeout=600):
        assert not west.lock("lock").acquire(blocking=False)
elif phase == "during":
    for site in (east, west):
        with TestCase().assertRaisesRegex(redis.ResponseError, "nothing was stored"):
            site.lock("lock").acquire()
        site.auth("any", username="local")
        assert site.pipeline().incrby("hits", 5).expire("hits", 600, nx=True).execute() == [5, True]
    assert east.delete("session") and west.getex("session", ex=3600) == "ada"
    assert east.hdel("user", "city") and west.hset("user", "language", "en") and east.expire("user", 3600)
    assert east.srem("tags", "a") and west.sadd("tags", "c")
else:
    for site in (east, west):
        assert site.get("hits") == "10" and 0 < site.ttl("hits") <= 600
        assert site.get("session") is None
        assert site.hgetall("user") == {"name": "Ada", "language": "en"} and site.ttl("user") > 600
        assert site.smembers("tags") == set(site.sscan_iter("tags")) == {"b", "c"}
        assert sorted(site.scan_iter(_type="string")) == ["flag:dark", "hits"]
print(phase, "passed")
