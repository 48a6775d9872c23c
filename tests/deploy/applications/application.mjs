// This is application.py in JavaScript.

import process from "node:process";
import { createInterface } from "node:readline";

import { Client } from "../../../clients/javascript/index.js";

const [service, address, ttl, ...prefixes] = process.argv.slice(2);
const kv = new Client();
const mirrors = [];
for (const prefix of prefixes) mirrors.push(await kv.mirror(prefix));
const registration = await kv.register(service, address, { ttl: Number(ttl) });
for await (const line of createInterface({ input: process.stdin })) {
  const states = mirrors.map((mirror) => ({
    values: line.split(" ").map((key) => mirror.get(key)),
    size: mirror.size,
    age: mirror.age,
    stale: mirror.stale,
  }));
  console.log(JSON.stringify(states));
}
await registration.close();
for (const mirror of mirrors) mirror.close();
