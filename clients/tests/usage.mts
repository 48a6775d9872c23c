// The gate compiles this program against the installed package's types. It must exit by itself once all is closed.

import { Client, LockLostError, RejectedError } from "mangrove-client";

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

const fence: bigint = await kv.withLock("lock", (lock) => lock.fence, { ttl: 3600 });
const work = kv.withLock("lock", async (lock) => {
  console.log(lock.fence > fence);
  await kv.delete("lock");
  await new Promise((_, reject) => lock.signal.addEventListener("abort", () => reject(lock.signal.reason)));
});
await work.catch((error) => console.log(error instanceof LockLostError));

flags.close();
bytes.close();
await registration.close();
