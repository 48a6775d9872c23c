// Uses the whole API of version 0.1.0. It must compile and run unchanged with every later version, so do not edit it.

import type { Entry, Mirror, Registration, Watch, WriteOptions, WriteResult } from "mangrove-client";
import { Client, ConditionFailedError, RejectedError, UnavailableError } from "mangrove-client";

declare const process: { env: Record<string, string> };

function check(condition: unknown) {
  if (!condition) throw new Error("a check has failed");
}

const kv = new Client({ endpoints: process.env.MANGROVE_ENDPOINTS.split(","), timeout: 30 });
const options: WriteOptions = { ifNoneMatch: "*", w: 1 };
const written: WriteResult = await kv.put("js/a", "on", { ...options, ttl: 3600, contentType: "text/plain" });
const entry: Entry | undefined = await kv.get("js/a", { r: "quorum", context: written.context });
check(entry?.text === "on" && entry.expires && (await kv.increment("js/n", 2n, { ttl: 3600, w: "all" })) === 2n);
const error = await kv.delete("js/a", { ifMatch: ["other"] }).catch((error) => error);
check(error instanceof ConditionFailedError && error instanceof RejectedError && error.status === 412);
check((await kv.siblings("js/a")).entries[0].etag === written.etag);
check((await kv.list("js/").next()).value?.key === "js/a");

const flags: Mirror = await kv.mirror("js/", { timeout: 30 });
check(flags.snapshot().size === 2 && flags.get("js/n") === "2" && !flags.error && flags.age >= 0);
flags.close();
const binary: Mirror<Uint8Array> = await kv.mirror<true>("js/a", { binary: true });
check(binary.get("js/a")?.length === 2);
binary.close();

const watch: Watch = await kv.watch("js/service");
const registration: Registration = await kv.register("js/service", "here", { ttl: 30 });
const { close } = registration;
for await (const event of watch) {
  if (event.type === "put") await close();
  if (event.type === "delete") break;
}
check(!registration.error);

let requests = 0;
const unreachable = new Client({
  endpoints: process.env.UNREACHABLE,
  timeout: 0.2,
  fetch(url, init) {
    requests++;
    return fetch(url, init);
  },
});
check((await unreachable.register("js/service", "").catch((error) => error)) instanceof UnavailableError && requests);
console.log("done");
