// Looks up names and opens TCP connections in Node.js.
//
// Node's own selection of an address ends each attempt when it starts the next, so it cannot reach a distant node
// whose last address is dead.

import dns from "node:dns";
import * as net from "node:net";

// The next address of a name is tried after this time, while the earlier attempts continue (RFC 8305).
const NEXT_ADDRESS_DELAY_MS = 200;

/** @type {Map<string, Promise<dns.LookupAddress[]>>} */
const lookups = new Map();

/**
 * Starts or joins a lookup. It cannot be interrupted, and occupies one of the few threads of Node.js until it ends.
 * @param {string} host
 */
function lookUp(host) {
  const lookup =
    lookups.get(host) ??
    new Promise((resolve, reject) => {
      dns.lookup(host, { all: true }, (error, addresses) => (error ? reject(error) : resolve(addresses)));
    }).finally(() => lookups.delete(host));
  lookups.set(host, lookup);
  return lookup;
}

/**
 * Keeps a family without a route from delaying the other one by more than one attempt.
 * @param {dns.LookupAddress[]} addresses
 */
function alternateFamilies(addresses) {
  const preferred = addresses.filter(({ family }) => family === addresses[0].family);
  const others = addresses.filter(({ family }) => family !== addresses[0].family);
  return addresses.flatMap((_, index) => [preferred[index], others[index]]).filter(Boolean);
}

/**
 * Returns the first connection that any address of the host accepts.
 * @param {string} host
 * @param {number} port
 * @param {AbortSignal} signal
 * @returns {Promise<net.Socket>}
 */
export async function connect(host, port, signal) {
  const waiting = alternateFamilies(await lookUp(host));
  signal.throwIfAborted();
  /** @type {Set<net.Socket>} */
  const attempts = new Set();
  /** @type {Error[]} */
  const errors = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  try {
    return await new Promise((resolve, reject) => {
      const startNext = () => {
        clearTimeout(timer);
        const next = waiting.shift();
        if (!next) return attempts.size || reject(new AggregateError(errors));
        const socket = net.connect({ host: next.address, port, noDelay: true });
        attempts.add(socket);
        socket.on("error", (error) => {
          if (!attempts.delete(socket)) return;
          errors.push(error);
          startNext();
        });
        socket.on("connect", () => {
          attempts.delete(socket);
          resolve(socket);
        });
        timer = setTimeout(startNext, NEXT_ADDRESS_DELAY_MS);
      };
      signal.addEventListener("abort", () => reject(signal.reason));
      startNext();
    });
  } finally {
    clearTimeout(timer);
    for (const socket of attempts) socket.destroy();
  }
}
