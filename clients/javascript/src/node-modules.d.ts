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
  export function createSecureContext(options: {
    ca?: string;
    cert?: string;
    key?: string;
    allowPartialTrustChain: boolean;
  }): object;
}

declare module "node:dns" {
  namespace dns {
    interface LookupAddress {
      address: string;
      family: number;
    }
    function lookup(
      host: string,
      options: { all: true },
      callback: (error: Error | null, addresses: LookupAddress[]) => void,
    ): void;
  }
  export default dns;
}

declare module "node:net" {
  export interface Socket {
    on(event: "connect" | "error", listener: (error: Error) => void): this;
    destroy(): void;
  }
  export function connect(options: { host: string; port: number; noDelay: boolean }): Socket;
}

declare module "node:http" {
  import type { Socket } from "node:net";
  export class Agent {
    constructor(options: { secureContext?: object; keepAlive: boolean; timeout: number });
    createConnection(
      options: RequestOptions,
      callback?: (error: Error | null, socket?: Socket) => void,
    ): Socket | undefined;
    freeSockets: Record<string, Socket[]>;
    on(event: "free", listener: (socket: Socket, options: RequestOptions) => void): this;
    destroy(): void;
  }
  export interface IncomingMessage extends AsyncIterable<Uint8Array> {
    statusCode: number;
    headers: Record<string, string | undefined>;
    complete: boolean;
    destroyed: boolean;
    on(event: "data", listener: (chunk: Uint8Array) => void): this;
    on(event: "end" | "error", listener: (error?: Error) => void): this;
    destroy(): void;
  }
  interface ClientRequest {
    on(event: "response", listener: (message: IncomingMessage) => void): this;
    on(event: "error", listener: (error: Error) => void): this;
    end(body: unknown): void;
    destroy(): void;
  }
  /** The client's own option, which an agent passes on to `createConnection`. */
  export interface Connecting {
    controller?: AbortController;
  }
  export interface RequestOptions {
    host: string;
    port: string;
    path: string;
    method: string;
    headers: Record<string, string>;
    agent: Agent;
    connecting: Connecting;
    socket?: Socket;
  }
  export function request(options: RequestOptions): ClientRequest;
}

declare module "node:https" {
  export { Agent, request } from "node:http";
}
