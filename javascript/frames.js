/** Framing on the socket between a worker and its instance: a 4-byte length, then a message of protos/worker.proto. */

/** The environment variable with the socket's path. */
export const WORKER = "PALM_WORKER";

export function framed(word) {
  const frame = Buffer.allocUnsafe(4 + word.length);
  frame.writeUInt32BE(word.length);
  frame.set(word, 4);
  return frame;
}

/** Returns a function that accepts chunks of bytes and calls `tell` with each complete message. */
export function words(tell) {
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
      tell(data.subarray(4, wanted));
      data = data.subarray(wanted);
    }
    chunks = [data];
    size = data.length;
  };
}
