/** Framing on the socket between a worker and its instance: a 4-byte length, then a message of protos/worker.proto. */

export function framed(message) {
  const frame = Buffer.allocUnsafe(4 + message.length);
  frame.writeUInt32BE(message.length);
  frame.set(message, 4);
  return frame;
}

/** Returns a function that accepts chunks of bytes and calls `onMessage` with each complete message. */
export function frameReader(onMessage) {
  let chunks = [];
  let size = 0;
  let wanted = 4;
  return (chunk) => {
    chunks.push(chunk);
    size += chunk.length;
    if (size < wanted) {
      return; // concatenate a large message only once
    }
    let data = Buffer.concat(chunks);
    for (;;) {
      wanted = data.length < 4 ? 4 : 4 + data.readUInt32BE();
      if (data.length < wanted) {
        break;
      }
      onMessage(data.subarray(4, wanted));
      data = data.subarray(wanted);
    }
    chunks = [data];
    size = data.length;
  };
}
