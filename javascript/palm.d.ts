export type Payload = Uint8Array | string;

/** Any payload. Bytes travel unchanged, strings as UTF-8, and other values as JSON. */
export type Value = Payload | number | boolean | null | object;

export interface Options {
  /** Deliver results in the order of their messages. */
  ordered?: boolean;
  /** Never run a message twice. A message that may have run fails with FateUnknown. */
  atMostOnce?: boolean;
  /** How long to wait for the result of a call, or for each result of a job. */
  timeoutMs?: number;
  /** The deadline. Messages that have not started by then are not run. */
  deadlineMs?: number;
  /** The trace id (W3C Trace Context, 16 bytes), which is visible to functions and in logs. */
  trace?: Uint8Array;
  /** Headers, which functions read from their message. Up to 64 headers and 8 KiB are allowed. */
  headers?: Readonly<Record<string, string>>;
}

export interface JobOptions extends Options {
  /** The session whose stored state the functions can use. */
  session?: string;
}

export interface CallOptions extends Options {
  /** Cancels the call when aborted. */
  signal?: AbortSignal;
}

export class PalmClient {
  /**
   * Creates a client for the URLs that `palm gateway` prints, by default http://127.0.0.1:8080/. Browsers cannot send a
   * token.
   */
  constructor(urls?: string | string[], options?: { token?: string });
  /**
   * Sends one message and resolves to its result. `route` is "server.function", or a comma-separated list of stages.
   * The result is undefined if the function is declared to have none, as with Python's `-> None`.
   */
  call(route: string, payload: Value, options?: CallOptions & { returns?: "bytes" }): Promise<Uint8Array>;
  call(route: string, payload: Value, options: CallOptions & { returns: "text" }): Promise<string>;
  /** Sends one message and parses its result as JSON. The result is not validated against `T`. */
  call<T = unknown>(route: string, payload: Value, options: CallOptions & { returns: "json" }): Promise<T>;
  /**
   * Sends one message when iteration begins, and yields its results as the function produces them. Leaving the loop
   * cancels the call. If the call fails, the error is thrown after the results that have arrived.
   */
  stream(route: string, payload: Value, options?: CallOptions & { returns?: "bytes" }): AsyncGenerator<Uint8Array, void>;
  stream(route: string, payload: Value, options: CallOptions & { returns: "text" }): AsyncGenerator<string, void>;
  stream<T = unknown>(route: string, payload: Value, options: CallOptions & { returns: "json" }): AsyncGenerator<T, void>;
  /**
   * Starts a job that sends each payload and yields results as they arrive. It stops reading payloads while too many
   * results are unread.
   */
  job(route: string, payloads: Iterable<Value> | AsyncIterable<Value>, options?: JobOptions): PalmJob;
  /** Closes the client. Open jobs and calls fail with ClientClosed. */
  close(): void;
}

export class PalmJob implements AsyncIterable<Result> {
  [Symbol.asyncIterator](): AsyncGenerator<Result, void, undefined>;
  /** Message counts by outcome. A message is in flight until it has ended and its results have been read. */
  readonly ledger: {
    sent: number;
    delivered: number;
    failed: number;
    expired: number;
    deadLettered: number;
    inFlight: number;
  };
  /** Cancels the job. Messages that have not started are not run. */
  cancel(): void;
}

export interface Result {
  /** The index of its message in the job, from 0. */
  readonly message: number;
  readonly value?: Uint8Array;
  readonly error?: PalmError;
  /** Returns the value, or throws the error if the message failed. */
  get(): Uint8Array;
  /** Like `get`, but decodes the value as UTF-8. */
  text(): string;
  /** Like `get`, but parses the value as JSON. It is not validated against `T`. */
  json<T = unknown>(): T;
}

export class PalmError extends Error {
  /** The error's name, as in Python, such as "HandlerFailed" or "NoSuchServer". */
  readonly name: string;
  /** True if the operation definitely did not and will not take effect, and false if it may have. */
  readonly definite: boolean;
  /** For HandlerFailed: the exception, and where it was raised. */
  readonly handler?: {
    kind?: string;
    text?: string;
    traceback?: string;
    place?: string;
    server?: string;
    function?: string;
    instance?: string;
    attempt?: number;
  };
}
