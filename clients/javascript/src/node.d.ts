// Declares the few parts of Node.js that the source uses, so that checking its types needs no package.

declare var process: { env: Record<string, string | undefined> } | undefined;

declare module "node:fs" {
  export function readFileSync(path: string): Uint8Array;
}

declare module "node:tls" {
  export function createSecureContext(options: Record<"ca" | "cert" | "key", Uint8Array | undefined>): object;
}

declare module "node:https" {
  export class Agent {
    constructor(options: { secureContext: object; keepAlive: boolean; timeout: number });
  }
  export interface IncomingMessage extends AsyncIterable<Uint8Array> {
    statusCode: number;
    headers: Record<string, string>;
    resume(): void;
    destroy(): void;
  }
  interface ClientRequest {
    on(event: "error", listener: (error: Error) => void): this;
    end(body: unknown): void;
  }
  export function request(
    url: string,
    options: Pick<RequestInit, "method" | "headers" | "signal"> & { agent: Agent },
    listener: (message: IncomingMessage) => void,
  ): ClientRequest;
}
