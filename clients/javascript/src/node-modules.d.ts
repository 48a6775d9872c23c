// Declares the few parts of Node.js that the source uses, so that checking its types needs no package.

declare var process:
  | { pid?: number; env: Record<string, string | undefined>; versions?: { node?: string } }
  | undefined;

declare module "node:fs" {
  interface Stats {
    size: number;
    isFile(): boolean;
    isCharacterDevice(): boolean;
  }
  export function readFileSync(path: string): Uint8Array;
  export function statSync(path: string): Stats;
  export function statSync(path: string, options: { throwIfNoEntry: false }): Stats | undefined;
}

declare module "node:path" {
  export function resolve(path: string): string;
}

declare module "node:tls" {
  export function createSecureContext(options: { ca?: string; cert?: string; key?: string }): object;
}

declare module "node:http" {
  export class Agent {
    constructor(options: { secureContext?: object; keepAlive: boolean; timeout: number });
    destroy(): void;
  }
  export interface IncomingMessage extends AsyncIterable<Uint8Array> {
    statusCode: number;
    headers: Record<string, string>;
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

declare module "node:https" {
  export { Agent, request } from "node:http";
}
