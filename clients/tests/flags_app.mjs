// This is flags_api.py for Node.js. Its argument is the file descriptor of its listening socket.

import { createServer } from "node:http";
import { Client } from "mangrove-client";

const kv = new Client();
const changed = [];
const flags = await kv.mirror("flags/", { onChange: (key) => changed.push(key) });
await kv.register("services/node", "up");
createServer((_, response) => {
  response.end(JSON.stringify({ pid: process.pid, flags: Object.fromEntries(flags), changed }));
}).listen({ fd: Number(process.argv[2]) });
