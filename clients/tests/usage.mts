// The gate compiles this program against the installed package's types. It must exit by itself once all is closed.

import { Client, RejectedError } from "mangrove-client";

const kv = new Client();
const registration = await kv.register("usage/a", "on", { ttl: 3600 });
const flags = await kv.mirror("usage/");
const bytes = await kv.mirror("usage/", { binary: true });
const map: ReadonlyMap<string, string> = flags;
const value: Uint8Array | undefined = bytes.get("usage/a");
console.log(JSON.stringify([[...map], [...map.keys()], [...map.values()], map.size, map.has("b"), value?.length]));

for await (const event of await kv.watch("usage/", { initial: true })) {
  if (event.type === "put") console.log(event.entry.text);
  if (event.type === "synced") break;
}
(await kv.watch("usage/")).close();

await kv.get("").catch((error) => console.log(error instanceof RejectedError && error.type));
// @ts-expect-error A number is not a value.
await kv.put("usage/b", 1).catch((error) => console.log(error.name));

flags.close();
bytes.close();
await registration.close();
