"""Registers a service and mirrors some prefixes: application.py KEY ADDRESS TTL_SECONDS PREFIX...

Each line of input names some keys. The reply is a line of JSON with the state of each mirror, and its values for
those keys. At the end of the input, the application deregisters.
"""

import json
import sys

import mangrove

service, address, ttl, *prefixes = sys.argv[1:]
kv = mangrove.Client()
mirrors = [kv.mirror(prefix) for prefix in prefixes]
with kv.register(service, address, ttl=int(ttl)):
    for line in sys.stdin:
        states = [
            {"values": [each.get(key) for key in line.split()], "size": len(each), "age": each.age, "stale": each.stale}
            for each in mirrors
        ]
        print(json.dumps(states), flush=True)
