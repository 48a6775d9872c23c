"""Forks under gevent, and lets only the child run while a key changes: gevent_fork.py KEY"""

import importlib
import os
import sys
import time

# gevent has not replaced this function yet, so it stops all greenlets.
waitpid = os.waitpid
importlib.import_module("gevent.monkey").patch_all()
kv, key = importlib.import_module("mangrove").Client(), sys.argv[1]
mirrors = [kv.mirror(key), kv.mirror(key)]
if child := os.fork():
    waitpid(child, 0)
else:
    kv.put(key, "new")
deadline = time.monotonic() + 20
while any(mirror.get(key) is None for mirror in mirrors) and time.monotonic() < deadline:
    time.sleep(0.1)
if not child:
    # A greenlet that the child has inherited would now take the parent's events.
    time.sleep(1.5)
print(*(mirror.get(key) for mirror in mirrors), flush=True)
