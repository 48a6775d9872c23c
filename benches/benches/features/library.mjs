// Prints the CPU time of a JavaScript client library. The arguments and the output are those of library.py.

import assert from "node:assert";
import { createRequire } from "node:module";

const NOT_INSTALLED_CODE = 127;

const [url, prefix, keyCount, key, valueBytes] = process.argv.slice(2);
const value = "v".repeat(Number(valueBytes));

async function openMangrove() {
  const { Client } = await import("../../../clients/javascript/index.js");
  const client = new Client({ endpoints: url });
  return { get: () => client.get(key), put: () => client.put(key, value), copy: () => client.mirror(prefix) };
}

async function openRedis() {
  // Unlike `import`, `require` searches NODE_PATH.
  const client = createRequire(import.meta.url)("redis").createClient({ url });
  await client.connect();
  async function copy() {
    const names = await client.keys(`${prefix}*`);
    const values = await client.mGet(names);
    return new Map(names.map((name, index) => [name, values[index]]));
  }
  return { get: () => client.get(key), put: () => client.set(key, value), copy };
}

function skipIfMissing(error) {
  if (error.code !== "MODULE_NOT_FOUND") throw error;
  console.error("the npm package redis is not in NODE_PATH");
  process.exit(NOT_INSTALLED_CODE);
}

function report(step, unit, count, earlierUsage) {
  const usage = process.cpuUsage(earlierUsage);
  console.log(JSON.stringify([step, unit, (usage.user + usage.system) / count]));
}

// The first half of the calls gives the JIT compiler time, and is not measured.
async function repeat(step, count, operation) {
  for (let call = 0; call < count; call++) await operation();
  const usage = process.cpuUsage();
  for (let call = 0; call < count; call++) await operation();
  report(step, "request", count, usage);
}

const usageAtStart = process.cpuUsage();
const { get, put, copy } = await (url.startsWith("redis:") ? openRedis().catch(skipIfMissing) : openMangrove());
assert(await get());
report("import and first request", "process", 1, usageAtStart);
await repeat("get", 2000, get);
await repeat("put", 400, put);
const usageBeforeCopy = process.cpuUsage();
assert.equal((await copy()).size, Number(keyCount));
report("start a mirror", "key", Number(keyCount), usageBeforeCopy);
process.exit(0);
