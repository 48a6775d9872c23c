// Prints the methods and headers that the client uses, under the names of the CORS headers that must allow them.

import { Client } from "mangrove-client";

const used = { "Allow-Methods": new Set(), "Allow-Headers": new Set(), "Expose-Headers": new Set() };
const resumed = new AbortController();
const kv = new Client({
  token: "unused",
  async fetch(url, init) {
    used["Allow-Methods"].add(init.method);
    for (const name of Object.keys(init.headers)) used["Allow-Headers"].add(name);
    if (init.headers["Last-Event-ID"]) resumed.abort();
    // The timeout makes the watch reconnect.
    const response = await fetch(url.includes("/v1/watch") ? `${url}&timeout=200ms` : url, init);
    const get = response.headers.get.bind(response.headers);
    response.headers.get = (name) => used["Expose-Headers"].add(name) && get(name);
    return response;
  },
});
const key = process.argv[2];
const { etag, context } = await kv.put(key, "1", { ifNoneMatch: "*" });
await kv.get(key, { context });
await kv.delete(key, { ifMatch: etag });
await kv.withLock(key, () => {});
await kv.increment(key);
await kv.batch([{ op: "get", key }]);
await kv.get(`${key}-missing`);
for await (const _ of kv.watch(key, { initial: true, signal: resumed.signal }));
console.log(JSON.stringify(used, (_, value) => (value instanceof Set ? [...value] : value)));
