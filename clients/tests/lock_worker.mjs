// Keeps taking a lock. Each time, it prints its name, and holds the lock until it has read a line.

import { createInterface } from "node:readline";
import { Client } from "mangrove-client";

const [key, holder, ttl] = process.argv.slice(2);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const interrupted = new AbortController();
process.on("SIGINT", () => interrupted.abort());

async function work() {
  console.log(holder);
  return !(await lines.next()).done;
}

const kv = new Client();
while (await kv.withLock(key, work, { holder, ttl: Number(ttl), signal: interrupted.signal }));
