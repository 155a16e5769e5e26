/** The counterpart of Answers.java. */

import { PalmClient, PalmError } from "../../javascript/palm.js";
import { ApplicationError, serve } from "../../javascript/server.js";

class NoSuchPosting extends ApplicationError {
  static status = 404;
}
class NoSuchDraft extends NoSuchPosting {}
class WaitTimeout extends ApplicationError {
  status = 403;
}

function fail(error) {
  throw error;
}

function describe(error) {
  const isAnswer = error instanceof ApplicationError && error instanceof PalmError && error.name === "HandlerFailed";
  return JSON.stringify(isAnswer ? [error.handler.kind, error.message, error.status, error.details] : [error.handler.kind]);
}

const countTries = (_, { tries }) => fail(new NoSuchDraft(`${tries}`));
const [url, route, payload] = process.argv.slice(2);

if (route) {
  const client = new PalmClient(url);
  console.log(await client.call(route, payload).catch(describe));
  console.log(await client.stream(route, payload).next().catch(describe));
  for await (const result of client.job(route, [payload])) console.log(describe(result.error));
  const task = await client.enqueue(route, payload);
  console.log(await task.result().catch(describe));
  console.log(describe((await task.info()).error));
  client.close();
} else {
  serve("answers", {
    get: { takes: "json", run: ({ status, details }) => fail(new NoSuchDraft("no such article", { status, details })) },
    plain: () => fail(new ApplicationError("sold out")),
    namesake: () => fail(new WaitTimeout("no")),
    unwritable: () => fail(new ApplicationError("no", { details: NaN })),
    carried: () => Promise.any([Promise.reject(new NoSuchPosting("no"))]),
    wrapped: () => fail(new Error("bug", { cause: new NoSuchPosting("no") })),
    batched: { batch: 4, run: (payloads) => payloads.map((one) => (one.length ? one : new NoSuchPosting("no"))) },
    refuses: { batch: 4, retries: 1, run: (payloads) => payloads.map((one) => (one.length ? one : fail(new NoSuchPosting(`${payloads.length}`)))) },
    byDefault: { retries: 2, backoffMs: 1, run: countTries },
    listed: { retries: 2, backoffMs: 1, retryOn: (error) => error instanceof NoSuchPosting, run: countTries },
    unlisted: { retries: 2, backoffMs: 1, retryOn: (error) => error instanceof WaitTimeout, run: countTries },
    relay: (request, message) => message.call("blog.get", request),
    catches: (request, message) => message.call("blog.get", request).catch(describe),
    passOn: (request, message) =>
      message.call("blog.get", request).catch((cause) => fail(new ApplicationError(cause.message, { status: cause.status, details: cause.details, cause }))),
  });
}
