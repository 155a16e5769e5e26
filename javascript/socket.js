/** Opens a WebSocket to a gateway, in Node or in a browser. */

/**
 * Connects to a gateway. `onClose` receives the close code and reason. If the handshake fails, the error has the HTTP
 * `status` when it is known. Browsers cannot send a token, so pages use a same-origin proxy that adds it.
 *
 * The connection has `send(data)`, `close()`, `abort(reason)`, which does not wait for the gateway, and `received()`, a
 * number that grows as data arrives.
 */
export async function connect(url, token, onMessage, onClose) {
  const stream = `${url.replace(/\/*$/, "")}/stream`;
  if (globalThis.process?.versions?.node) {
    return (await import("./node-socket.js")).connect(stream, token, onMessage, onClose);
  }
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(stream.replace(/^http/, "ws"));
    socket.binaryType = "arraybuffer";
    let messages = 0;
    socket.onmessage = (event) => {
      messages++;
      onMessage(new Uint8Array(event.data));
    };
    socket.onclose = (event) => {
      reject(new Error("the gateway cannot be reached"));
      onClose(event);
    };
    const abort = (reason) => {
      socket.close();
      onClose({ code: 1006, reason });
    };
    socket.onopen = () => resolve({ send: (data) => socket.send(data), close: () => socket.close(), abort, received: () => messages });
  });
}
