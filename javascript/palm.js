/** A client that calls a PALM cluster's functions through its gateways (`palm gateway`). See javascript/README.md. */

import { Call } from "./call.js";
import { ApplicationError, PalmError } from "./error.js";
import { Gateways } from "./gateways.js";
import { GatewayHttp } from "./http.js";
import { PalmJob } from "./job.js";
import { checkAffinity, encode, encodeHeaders, resultDecoderFor } from "./payloads.js";
import { enqueue, PalmTask } from "./task.js";
import { Writer } from "./wire.js";

export { ApplicationError, PalmError, PalmJob, PalmTask };

const MAX_PAYLOAD_BYTES = 32 << 20;

export class PalmClient {
  #gateways;
  #http;

  constructor(urls = [], { token = "" } = {}) {
    const given = [urls].flat();
    const urlList = given.length ? given : ["http://127.0.0.1:8080/"];
    this.#gateways = new Gateways(urlList, token);
    this.#http = new GatewayHttp(urlList, token);
  }

  async call(route, payload, options = {}) {
    const decode = resultDecoderFor(options.returns);
    const result = await new Call(this.#gateways, encodeBegin(route, options), encodePayload(payload), options).result();
    return result && decode(result);
  }

  async *stream(route, payload, options = {}) {
    const decode = resultDecoderFor(options.returns);
    const begin = encodeBegin(route, options).flag(12, true).flag(14, true);
    yield* new Call(this.#gateways, begin, encodePayload(payload), options).results(decode);
  }

  job(route, payloads, options = {}) {
    if (options.affinity != null) {
      throw new PalmError("BadRequest", "a job cannot have affinity, because it is spread over all instances: use call or stream", true);
    }
    return new PalmJob(this.#gateways, encodeBegin(route, options), payloads, encodePayload, options.timeoutMs);
  }

  async enqueue(route, payload, options = {}) {
    return enqueue(this.#http, route, encodePayload(payload), options);
  }

  task(id) {
    return new PalmTask(this.#http, id);
  }

  close() {
    this.#http.close();
    this.#gateways.close();
  }
}

/** Encodes the `begin` fields that jobs and calls have in common. */
function encodeBegin(route, options) {
  const begin = new Writer();
  for (const stage of route.split(",")) {
    begin.text(1, stage.trim());
  }
  begin.texts(11, encodeHeaders(options.headers));
  begin.flag(3, options.ordered).flag(4, options.atMostOnce).microseconds(5, options.timeoutMs).microseconds(6, options.deadlineMs);
  return begin.bytes(7, options.trace ?? new Uint8Array()).text(8, options.session).text(13, checkAffinity(options.affinity));
}

function encodePayload(payload) {
  const data = encode(payload);
  if (data.length > MAX_PAYLOAD_BYTES) {
    throw new PalmError("PayloadTooLarge", `a payload of ${data.length} bytes exceeds ${MAX_PAYLOAD_BYTES}: split it`, true);
  }
  return data;
}
