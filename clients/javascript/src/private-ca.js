// Node's own `fetch` can trust a private CA only for the whole process. This module provides the part of `fetch` that
// the client needs on top of `node:https`, so that the CA and a client certificate apply to one client.

import { readFileSync } from "node:fs";
import { Agent, request } from "node:https";
import { createSecureContext } from "node:tls";

const IDLE_TIMEOUT_MS = 30_000;

/**
 * @param {Record<"ca" | "cert" | "key", string | undefined>} paths
 * @returns {(url: string, init: RequestInit) => Promise<Response>}
 */
export function fetchWithCertificates(paths) {
  const files = [paths.ca, paths.cert, paths.key || paths.cert];
  const [ca, cert, key] = files.map((path) => (path ? readFileSync(path) : undefined));
  const secureContext = createSecureContext({ ca, cert, key });
  const agent = new Agent({ secureContext, keepAlive: true, timeout: IDLE_TIMEOUT_MS });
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
