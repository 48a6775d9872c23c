// Defines how requests are sent, and implements that with `fetch`. Node.js has a cheaper implementation of its own.

/**
 * An HTTP response whose body is still unread. `read` returns its next part, and nothing at its end. `readIfComplete`
 * returns the whole body if all of it has arrived. `close` gives up the rest, and ends a pending `read`.
 * @typedef {{status: number, headers: Pick<Headers, "get">, read(): Promise<Uint8Array | undefined>,
 *   readIfComplete?(): Promise<Uint8Array> | undefined, close(): void}} Reply
 */
/** @typedef {{method: string, headers: Record<string, string>, body?: Uint8Array<ArrayBuffer>}} Message */
/**
 * Sends a request once to the endpoint `url`, and follows no redirect.
 * `abort` is told whether the connection has failed, or the caller has given up.
 * @typedef {(url: string, target: string, message: Message) => {reply: Promise<Reply>, abort(hasFailed: boolean): void}}
 *   Send
 */

/**
 * @param {(url: string, init: RequestInit) => Promise<Response>} fetch
 * @returns {Send}
 */
export function sendWith(fetch) {
  return (url, target, message) => {
    const controller = new AbortController();
    const send = async () => {
      const { status, headers, body } = await fetch(url + target, {
        ...message,
        redirect: "manual",
        signal: controller.signal,
      });
      const reader = body?.getReader();
      const read = async () => (await reader?.read())?.value;
      return { status, headers, read, close: () => void reader?.cancel().catch(() => {}) };
    };
    return { reply: send(), abort: () => controller.abort() };
  };
}
