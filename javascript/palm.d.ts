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
  /** Calls with the same key prefer the same instance. This gives neither order nor exclusion. */
  affinity?: string;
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
  /** Stores a background task in the journal, and resolves when it is committed. */
  enqueue(route: string, payload: Value, options?: TaskOptions): Promise<PalmTask>;
  /** Returns the handle of a task that any client has enqueued. It does not check that the task exists. */
  task(id: string): PalmTask;
  /** Closes the client. Open jobs and calls fail with ClientClosed. */
  close(): void;
}

export interface TaskOptions {
  /** The task's id. If a task with this id exists, that task is returned and no other is stored. */
  id?: string;
  /** Start the task no earlier than this long from now. */
  delayMs?: number;
  /** Start the task no earlier than this time. */
  at?: Date;
  /** Fail the task with DeadlineExpired unless it starts within this time. */
  expiresMs?: number;
  /** Like `expiresMs`, as a point in time. */
  expiresAt?: Date;
  /** Tasks with the same key run one at a time, in the order in which they were enqueued. */
  key?: string;
  /** How many tasks with the `key` may run at once. They still start in order. */
  limit?: number;
  /** The rate of the `key`, such as `"10/s"`, at each function that has a `key_rate`. */
  keyRate?: string;
  /** With false, later tasks with the `key` pass this one while it waits for a retry, a snooze or a delay. */
  ordered?: boolean;
  /** If a task with this value, route and payload has yet to start, it is returned and no other is stored. */
  unique?: string;
  /** Start the task only when these tasks are done. */
  after?: string | PalmTask | readonly (string | PalmTask)[];
  /** How long the task and its result are kept after it has finished. */
  keepMs?: number;
  /** Tasks with a higher priority start first. The default is 0. */
  priority?: number;
  /** The trace id (W3C Trace Context, 16 bytes). */
  trace?: Uint8Array;
  /** HTTP headers. One reaches the function only if the gateway has `--forward-header` with its name. */
  headers?: Readonly<Record<string, string>>;
}

export interface WaitOptions {
  /** How long to wait for the task to finish, or 0 to not wait. The default is a minute. */
  timeoutMs?: number;
  /** Stops waiting when aborted. The task continues. */
  signal?: AbortSignal;
}

/** A background task. Every method asks a gateway, and fails with NoSuchTask if the task does not exist. */
export class PalmTask {
  private constructor();
  /** The task's id, which its function sees as `message.id`. */
  readonly id: string;
  state(): Promise<TaskInfo["state"]>;
  info(): Promise<TaskInfo>;
  /**
   * Waits for the task to finish, and resolves to its result, or to undefined if it has none. It fails with the task's
   * error, with MessageFailed if there are several results, and with WaitTimeout if the task has not finished in time.
   */
  result(options?: WaitOptions & { returns?: "bytes" }): Promise<Uint8Array>;
  result(options: WaitOptions & { returns: "text" }): Promise<string>;
  result<T = unknown>(options: WaitOptions & { returns: "json" }): Promise<T>;
  /** Like `result`, for a task that can have any number of results. */
  results(options?: WaitOptions & { returns?: "bytes" }): Promise<Uint8Array[]>;
  results(options: WaitOptions & { returns: "text" }): Promise<string[]>;
  results<T = unknown>(options: WaitOptions & { returns: "json" }): Promise<T[]>;
  /** Cancels the task, so that it does not start or its result is discarded. Resolves to false if it had already finished. */
  cancel(): Promise<boolean>;
  /**
   * Resumes a failed or cancelled task at its failed stage. It fails with BadRequest for any other task, and for one
   * whose replay could repeat an effect. The message then has the reason, and the command that forces the replay.
   */
  replay(options?: ReplayOptions): Promise<void>;
}

/** The switches of a replay. Both are true by default. */
export interface ReplayOptions {
  /** With false, starts from the first stage, which repeats the stages that have succeeded. */
  resume?: boolean;
  /** With false, also replays a task that was compensated, or whose failed stage may have had its effect. */
  safe?: boolean;
}

/** The state of a background task at one moment. */
export interface TaskInfo {
  readonly id: string;
  /** A cancelled task has failed with JobCancelled. */
  readonly state: "waiting" | "running" | "done" | "failed";
  /** The route as text, such as "mail.render -> mail.send". */
  readonly route: string;
  /** The "server.function" at which the task waits, runs or has failed. A task that is done has none. */
  readonly stage?: string;
  readonly priority: number;
  readonly key?: string;
  readonly limit?: number;
  /** The last stored progress of the task's function. */
  readonly progress?: unknown;
  readonly enqueuedAt: Date;
  /** When a delayed task becomes due. */
  readonly dueAt?: Date;
  /** When a dispatcher last claimed the task. */
  readonly startedAt?: Date;
  readonly finishedAt?: Date;
  /** When a finished task will be deleted. */
  readonly expiresAt?: Date;
  /** How often a dispatcher has claimed the task, including for retries. */
  readonly attempts: number;
  /** The error that `result` fails with. */
  readonly error?: PalmError;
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
  /**
   * False if the outcome is unknown, so that the operation may have taken effect or may still do so. If it is true, the
   * function did not start, or ran once and threw. Its effects before it threw remain.
   */
  readonly definite: boolean;
  /**
   * The name of the PALM error behind this one. For HandlerFailed it is the error of a nested call or store operation,
   * at any depth. For WaitTimeout and DeadlineExpired it is "Overloaded" if a server rejected the message without
   * running it.
   */
  readonly cause?: string;
  /** An estimate of how long to wait before trying again, if the error or its cause is Overloaded. */
  readonly retryAfterMs?: number;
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

/**
 * A function's answer, such as "not found" or "sold out". It is not logged as an error, and the gateway responds with its
 * status. A caller gets this class, never a subclass: `name` is "HandlerFailed", and `handler.kind` names the thrown class.
 * Throwing a received one is an ordinary failure, so create a new one to pass an answer on.
 */
export class ApplicationError extends PalmError {
  /** The default status, which is 400 unless a subclass sets it. */
  static status: number;
  constructor(message?: string, options?: { status?: number; details?: unknown; cause?: unknown });
  /** The name of the class, which becomes the caller's `handler.kind`. */
  name: string;
  /** A standard 4xx status of HTTP other than 407, 408 and 421. */
  readonly status: number;
  /** A JSON value of up to 16 KiB, or null. */
  readonly details: unknown;
}
