// Executes the calls that javascript.py sends, one JSON line each, with the installed package.

import { createInterface } from "node:readline";
import { Client } from "mangrove-client";

const send = (...message) => console.log(JSON.stringify(encode(message)));
const logger = { warn: (text) => send("log", "warning", text), info: (text) => send("log", "info", text) };

/** Offers a lock's signal as the callback that Python has. */
class TestClient extends Client {
  async lock(key, { onLost, ...options } = {}) {
    const lock = await super.lock(key, options);
    lock.signal.addEventListener("abort", () => lock.error && onLost?.(lock.error));
    return lock;
  }
}

const objects = [{ connect: (options) => new TestClient({ logger, ...options }) }];

function encode(value) {
  if (value instanceof Uint8Array) return { $bytes: Buffer.from(value).toString("hex") };
  if (value instanceof Date) return { $time: value.getTime() / 1000 };
  if (value instanceof Error) return { $error: [value.name, value.message, value.type, value.status] };
  if (value instanceof Map) return { $map: encode([...value]) };
  if (value instanceof Set) return { $set: [...value] };
  if (typeof value === "bigint" || value === Infinity) return { $number: String(value) };
  if (Array.isArray(value)) return value.map(encode);
  if (typeof value !== "object" || value === null) return value ?? null;
  if (value.close || value.next || value.release) return { $object: objects.push(value) - 1 };
  return Object.fromEntries(Object.entries(value).map(([name, field]) => [name, encode(field)]));
}

function decode(_, value) {
  if (value?.$bytes !== undefined) return Buffer.from(value.$bytes, "hex");
  if (value?.op) for (const name of ["field", "element"]) if (value[name] === null) value[name] = undefined;
  if (value?.$function === "loads") return JSON.parse;
  if (value?.$function === "fail") return () => JSON.parse("fail");
  if (value?.$function !== undefined) return (...args) => send("callback", value.$function, args);
  return value;
}

async function execute([call, id, name, args]) {
  try {
    const member = objects[id][name === "iterate" ? Symbol.asyncIterator : name];
    send("result", call, args ? await member.apply(objects[id], args) : member);
  } catch (error) {
    send("error", call, error);
  }
}

for await (const line of createInterface({ input: process.stdin })) execute(JSON.parse(line, decode));
