// The gate compiles this CommonJS program against the installed package's types. It must exit by itself at its end.

import { Client, MangroveError, type Mirror } from "mangrove-client";

async function main() {
  const kv = new Client();
  await kv.put("usage/limit", "5");
  const limits: Mirror<number> = await kv.mirror("usage/", {
    decode: (text) => Number(text.trim()),
    defaults: { a: 1 },
  });
  console.log(limits);
  await kv.register("usage/service", "1");
  for await (const event of kv.watch("usage/limit", { initial: true })) {
    if (event.type === "synced") break;
    console.log(event.type);
  }

  const controller = new AbortController();
  const watch = await kv.watch("usage/", { signal: controller.signal });
  const { signal } = controller;
  const silent = new Client({ endpoints: "127.0.0.1:1", fetch: () => new Promise(() => {}), timeout: 1000 });
  const calls = Array.from({ length: 50 }, () => silent.get("a", { signal }).catch((error) => error));
  setTimeout(() => controller.abort("cancelled"), 100);
  for await (const _ of watch);
  console.log(...new Set(await Promise.all(calls)));

  await kv.mirror("usage/limit", { decode: () => JSON.parse("{") });
  await kv.close();
  await kv.get("a").catch((error) => console.log(error instanceof MangroveError));
}

main();
