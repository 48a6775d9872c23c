"""This is application.py on NATS KV, with a bucket for each prefix, and with timers as short as a mirror's."""

import asyncio
import asyncio.constants
import json
import os
import ssl
import sys
import time
from collections.abc import Sequence

import nats
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import DeliverPolicy


async def connect(urls: Sequence[str]) -> Client:
    return await nats.connect(
        list(urls),
        tls=ssl.create_default_context(cafile="http.crt"),
        dont_randomize=True,
        ping_interval=1,
        max_outstanding_pings=3,
        reconnect_time_wait=0.1,
        max_reconnect_attempts=-1,
    )


def bucket(key: str) -> str:
    return key.split("/")[0]


async def write(client: Client, key: str, value: str | None) -> None:
    """Puts or deletes a key, and retries until that succeeds."""
    headers = {"KV-Operation": "DEL"} if value is None else None
    subject = f"$KV.{bucket(key)}.{key}"
    while True:
        server, deadline = client.connected_url, time.monotonic() + 2.5
        while time.monotonic() < deadline:
            try:
                await client.jetstream().publish(subject, (value or "").encode(), timeout=1, headers=headers)
                return
            except nats.errors.Error:
                await asyncio.sleep(0.1)
        # A server that is cut off still answers pings, so nats-py would stay with it.
        if client.connected_url == server:
            await client.force_reconnect()


async def mirror(stream: JetStreamContext, prefix: str) -> dict[str, str]:
    values: dict[str, str] = {}

    async def apply(message: Msg) -> None:
        key = message.subject.split(".", 2)[2]
        if {"KV-Operation", "Nats-Marker-Reason"} & set(message.headers or ()):
            values.pop(key, None)
        else:
            values[key] = message.data.decode()

    # KeyValue.watch makes the same subscription, but has no option to shorten its heartbeat interval.
    await stream.subscribe(
        f"$KV.{bucket(prefix)}.>",
        cb=apply,
        ordered_consumer=True,
        deliver_policy=DeliverPolicy.LAST_PER_SUBJECT,
        idle_heartbeat=1,
        inactive_threshold=300,
    )
    return values


async def main() -> None:
    service, address, ttl, *prefixes = sys.argv[1:]
    # Otherwise nats-py waits 30 s for a silent server to close TLS before it reconnects.
    vars(asyncio.constants)["SSL_SHUTDOWN_TIMEOUT"] = 0.1
    client = await connect(os.environ["NATS_URL"].split(","))
    stream = client.jetstream()
    mirrors = [await mirror(stream, prefix) for prefix in prefixes]

    async def renew() -> None:
        while True:
            await write(client, service, address)
            await asyncio.sleep(int(ttl) / 3)

    renewals = asyncio.create_task(renew())
    while line := await asyncio.to_thread(sys.stdin.readline):
        health = {"age": None, "stale": not client.is_connected}
        states = [{"values": [each.get(key) for key in line.split()], "size": len(each), **health} for each in mirrors]
        print(json.dumps(states), flush=True)
    renewals.cancel()
    await write(client, service, None)


if __name__ == "__main__":
    asyncio.run(main())
