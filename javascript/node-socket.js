/** A WebSocket client for Node. The built-in one requires Node 22 and cannot send a token. */

import { createHash, randomBytes } from "node:crypto";
import http from "node:http";
import https from "node:https";

/** Gateways send a ping every 20 s. */
const READ_TIMEOUT_MS = 45_000;

/** See `connect` in socket.js. */
export function connect(url, token, onMessage, onClose) {
  const key = randomBytes(16).toString("base64");
  const accepted = createHash("sha1").update(`${key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`).digest("base64");
  const headers = { Connection: "Upgrade", Upgrade: "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": key };
  if (token) {
    headers.Authorization = `Bearer ${token}`;
  }
  return new Promise((resolve, reject) => {
    const request = (url.startsWith("https") ? https : http).request(url, { headers, timeout: 5_000 });
    request.on("timeout", () => request.destroy(new Error("the connection timed out")));
    request.on("error", reject);
    request.on("response", (response) => {
      response.resume();
      reject(Object.assign(new Error(`HTTP ${response.statusCode}`), { status: response.statusCode }));
    });
    request.on("upgrade", (response, socket, head) => {
      if (response.headers["sec-websocket-accept"] !== accepted) {
        socket.destroy();
        reject(new Error("the WebSocket handshake is invalid"));
        return;
      }
      const closed = { code: 1006, reason: "the connection was lost" };
      socket.setNoDelay(true);
      socket.setTimeout(READ_TIMEOUT_MS, () => socket.destroy());
      socket.on("error", () => {}); // `close` follows
      socket.on("close", () => onClose(closed));
      const onData = frameReader((opcode, data) => {
        if (opcode === 8) {
          closed.code = data.length > 1 ? data.readUInt16BE() : 1005;
          closed.reason = data.subarray(2).toString();
          socket.end(frame(8, data));
        } else if (opcode === 9) {
          socket.write(frame(10, data));
        } else if (opcode === 2) {
          onMessage(data);
        }
      });
      socket.on("data", onData);
      const abort = (reason) => {
        closed.reason = reason;
        socket.destroy();
      };
      resolve({ send: (data) => socket.write(frame(2, data)), close: () => socket.destroy(), abort, received: () => socket.bytesRead });
      onData(head);
    });
    request.end();
  });
}

function frame(opcode, data) {
  const long = data.length > 65_535 ? 8 : data.length > 125 ? 2 : 0;
  const framed = Buffer.allocUnsafe(6 + long + data.length);
  framed[0] = 128 | opcode;
  framed[1] = 128 | (long === 8 ? 127 : long === 2 ? 126 : data.length);
  if (long === 8) {
    framed.writeBigUInt64BE(BigInt(data.length), 2);
  } else if (long === 2) {
    framed.writeUInt16BE(data.length, 2);
  }
  const begin = 6 + long;
  const mask = randomBytes(4);
  mask.copy(framed, begin - 4);
  for (let i = 0; i < data.length; i++) {
    framed[begin + i] = data[i] ^ mask[i & 3];
  }
  return framed;
}

/** Returns a function that accepts chunks of bytes and calls `onMessage` with each complete message. */
function frameReader(onMessage) {
  let chunks = [];
  let size = 0;
  let wanted = 2;
  let parts = [];
  let kind = 0;
  return (chunk) => {
    chunks.push(chunk);
    size += chunk.length;
    if (size < wanted) {
      return; // concatenate a large message only once
    }
    let data = chunks.length === 1 ? chunk : Buffer.concat(chunks);
    for (;;) {
      const short = data.length > 1 ? data[1] & 127 : 0;
      const head = short === 127 ? 10 : short === 126 ? 4 : 2;
      wanted = head;
      if (data.length >= head) {
        wanted += short === 127 ? Number(data.readBigUInt64BE(2)) : short === 126 ? data.readUInt16BE(2) : short;
      }
      if (data.length < wanted) {
        break;
      }
      const opcode = data[0] & 15;
      const payload = data.subarray(head, wanted);
      const isLast = data[0] & 128;
      data = data.subarray(wanted);
      if (opcode > 7) {
        onMessage(opcode, payload); // control frames can arrive between the fragments of a message
        continue;
      }
      kind = opcode || kind;
      parts.push(payload);
      if (isLast) {
        onMessage(kind, parts.length === 1 ? payload : Buffer.concat(parts));
        parts = [];
      }
    }
    chunks = [data];
    size = data.length;
  };
}
