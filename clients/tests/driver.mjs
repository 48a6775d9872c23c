// Executes the calls that javascript.py sends, one JSON line each, with the installed package.

import { createInterface } from "node:readline";
import { Client } from "mangrove-client";

const objects = [{ connect: (options) => new Client(options) }];

function encode(value) {
  if (value instanceof Uint8Array) return { $bytes: Buffer.from(value).toString("hex") };
  if (value instanceof Date) return { $time: value.getTime() / 1000 };
  if (value instanceof Error) return { $error: [value.name, value.message, value.type, value.status] };
  if (value instanceof Map) return { $map: encode([...value]) };
  if (typeof value === "bigint" || value === Infinity) return { $number: String(value) };
  if (Array.isArray(value)) return value.map(encode);
  if (typeof value !== "object") return value ?? null;
  if (value instanceof Client || value.close || value.next) return { $object: objects.push(value) - 1 };
  return Object.fromEntries(Object.entries(value).map(([name, field]) => [name, encode(field)]));
}

const decode = (_, value) => (value?.$bytes === undefined ? value : Buffer.from(value.$bytes, "hex"));

for await (const line of createInterface({ input: process.stdin })) {
  const [id, name, args] = JSON.parse(line, decode);
  try {
    const member = objects[id][name === "iterate" ? Symbol.asyncIterator : name];
    console.log(JSON.stringify([true, encode(args ? await member.apply(objects[id], args) : member)]));
  } catch (error) {
    console.log(JSON.stringify([false, encode(error)]));
  }
}
