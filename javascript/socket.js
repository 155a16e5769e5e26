/** Opens a WebSocket to a gateway, in Node or in a browser. */

/**
 * Connects to a gateway. `onClose` receives the close code and reason. If the handshake fails, the error has the HTTP
 * `status` when it is known. Browsers cannot send a token, so pages use a same-origin proxy that adds it.
 */
export async function connect(url, token, onMessage, onClose) {
  const stream = `${url.replace(/\/*$/, "")}/stream`;
  if (globalThis.process?.versions?.node) {
    return (await import("./node-socket.js")).connect(stream, token, onMessage, onClose);
  }
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(stream.replace(/^http/, "ws"));
    socket.binaryType = "arraybuffer";
    socket.onmessage = (event) => onMessage(new Uint8Array(event.data));
    socket.onclose = (event) => {
      reject(new Error("the gateway cannot be reached"));
      onClose(event);
    };
    socket.onopen = () => resolve({ send: (data) => socket.send(data), close: () => socket.close() });
  });
}
