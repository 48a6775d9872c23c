"""Uses the whole API of version 0.1.0. It must run unchanged with every later version, so do not edit it."""

import os
import threading
from collections.abc import Iterator, Mapping

import mangrove


class Store(mangrove.Client):
    def text(self, key: str) -> str | None:
        entry = self.get(key, r="quorum", context=None)
        return entry.text if entry else None


kv = Store(os.environ["MANGROVE_ENDPOINTS"].split(","), token=None, ca=None, cert=None, key=None, timeout=30)
written: mangrove.WriteResult = kv.put("py/a", "on", ttl=3600, content_type="text/plain", if_none_match="*", w=1)
assert kv.text("py/a") == "on" and kv.increment(b"py/n", 2, ttl=3600, w="all") == 2
try:
    kv.delete("py/a", if_match=["other"], context=written.context)
    raise AssertionError
except mangrove.ConditionFailedError as error:
    assert isinstance(error, mangrove.RejectedError) and (error.type, error.status) == ("condition-failed", 412)
siblings: mangrove.Siblings = kv.siblings("py/a")
assert [entry.etag for entry in siblings.entries] == [written.etag]
assert next(kv.list("py/")).expires

flags: mangrove.Mirror[str] = kv.mirror("py/", timeout=30)
assert isinstance(flags, Mapping) and dict(flags) == flags.snapshot() == {"py/a": "on", "py/n": "2"}
assert flags.error is None and flags.age >= 0 and flags.stale in (True, False)
flags.close()
with kv.mirror(b"py/a", binary=True) as binary:
    assert list(binary.values()) == [b"on"]

watch: mangrove.Watch = kv.watch("py/service", initial=True)
assert isinstance(watch, Iterator) and [next(watch).type, next(watch).type] == ["reset", "synced"]
registration: mangrove.Registration = kv.register("py/service", "here", 30)
with registration:
    event: mangrove.Event = next(event for event in watch if event.type == "put")
    assert event.entry and (event.entry.text, event.entry.content_type) == ("here", "text/plain; charset=utf-8")
assert registration.error is None and kv.get("py/service") is None
threading.Timer(0.1, watch.close).start()
assert "put" not in [event.type for event in watch]

try:
    mangrove.Client(os.environ["UNREACHABLE"], timeout=0.2).register("py/service", "")
    raise AssertionError
except mangrove.UnavailableError:
    print("done")
# The program exits although these are open.
kv.mirror("py/")
kv.register("py/left", "", ttl=1)
