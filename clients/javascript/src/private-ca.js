// Node's own `fetch` can trust a private CA only for the whole process. This module provides the part of `fetch` that
// the client needs on top of `node:https`, so that the CA applies to one client.

import { readFileSync } from "node:fs";
import { Agent, request } from "node:https";

const IDLE_TIMEOUT_MS = 30_000;

/**
 * @param {string} path
 * @returns {(url: string, init: RequestInit) => Promise<Response>}
 */
export function fetchWithCa(path) {
  const agent = new Agent({ ca: readFileSync(path), keepAlive: true, timeout: IDLE_TIMEOUT_MS });
  return (url, init) => {
    if (!url.startsWith("https:")) return fetch(url, init);
    const { method, headers, signal, body } = init;
    return new Promise((resolve, reject) => {
      request(url, { method, headers, signal, agent }, resolve).on("error", reject).end(body);
    }).then(toResponse);
  };
}

/** @param {import("node:https").IncomingMessage} message */
function toResponse(message) {
  const init = { status: message.statusCode, headers: message.headers };
  if (init.status === 204) {
    message.resume();
    return new Response(null, init);
  }
  const chunks = message[Symbol.asyncIterator]();
  const body = new ReadableStream({
    async pull(controller) {
      const { done, value } = await chunks.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
    cancel: () => message.destroy(),
  });
  return new Response(body, init);
}
