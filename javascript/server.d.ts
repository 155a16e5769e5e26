import type { Payload, Value } from "./palm.js";

export { ApplicationError } from "./palm.js";

/** Metadata of the message that a function is handling, and access to the cluster. */
export interface Message {
  /** The id of the client that sent the message. `job` is the number of that client's job. */
  readonly client: string;
  readonly job: number;
  /** The message's index in the job, which stays the same when it is redelivered. */
  readonly sequence: number;
  /** The message's part index at each split so far. Empty if the message was never split. */
  readonly part: readonly number[];
  /** The index of this stage on the route, from 0. */
  readonly stage: number;
  /** The number of times that the message has been sent, from 1. */
  readonly attempt: number;
  /** The number of times that the function has been tried for this message, from 1. */
  readonly tries: number;
  /** The time left until the deadline when the call began, or undefined if there is no deadline. */
  readonly leftMs?: number;
  /** The client's `trace` and `session` options. */
  readonly trace: Uint8Array;
  readonly session: string;
  /** An id that is the same each time the message is delivered, for use as an idempotency key. */
  readonly id: string;
  /** The headers that the message was sent with. Names are case-sensitive. */
  readonly headers: Readonly<Record<string, string>>;
  /** The name of the client that sent the message, or of the calling server for a nested call. */
  readonly caller: string;
  /** Aborted when the result is no longer needed. Pass it to `fetch`, for example. */
  readonly signal: AbortSignal;
  /**
   * Calls another server and resolves to its result. The call inherits this message's deadline, priority, headers and
   * trace id. If the function is declared to have no result, the call resolves to undefined, or to an empty Buffer
   * for "bytes".
   */
  call(route: string, payload: Value, options?: NestedCallOptions & { returns?: "bytes" }): Promise<Buffer>;
  call(route: string, payload: Value, options: NestedCallOptions & { returns: "text" }): Promise<string>;
  call<T = unknown>(route: string, payload: Value, options: NestedCallOptions & { returns: "json" }): Promise<T>;
  /** The task's last progress, if any. A later try starts with the last stored value, which is its checkpoint. */
  readonly progress: unknown;
  /**
   * Reports a background task's progress as up to 4 KiB of JSON, which `info()` shows within about two seconds. This is
   * cheap enough for a tight loop, and does nothing if the message is not a task.
   */
  setProgress(value: unknown): void;
  /** Writes a line to the instance's log, tagged with this message. */
  log(line: string, level?: "debug" | "info" | "warning" | "error"): void;
  /** Logs that the code has reached a named point. */
  mark(name: string): void;
  /** The store of this server. */
  readonly store: Store;
}

export interface NestedCallOptions {
  timeoutMs?: number;
  /** Calls with the same key prefer the same instance. This gives neither order nor exclusion. */
  affinity?: string;
  /** Headers to add to those of the current message, or to replace them by name. */
  headers?: Readonly<Record<string, string>>;
}

/** The key-value store of a server, which all its instances share. */
export interface Store {
  get(key: string): Promise<Buffer | undefined>;
  /** Stores a value, replacing any previous value and its ttl. */
  put(key: string, value: Payload, options?: Expiry): Promise<void>;
  /** Stores a value only if the key does not exist, and resolves to whether it did so. */
  putIfAbsent(key: string, value: Payload, options?: Expiry): Promise<boolean>;
  /**
   * Stores a value only if the key's value equals `expected`, and resolves to whether it did so. Pass undefined to
   * require that the key does not exist.
   */
  compareAndSet(key: string, expected: Payload | undefined, value: Payload, options?: Expiry): Promise<boolean>;
  /**
   * Atomically adds `amount` (by default 1) to a counter, and resolves to its new value. The increment is applied once
   * even if the message runs twice. `ttlMs` applies only if this creates the counter.
   */
  increment(key: string, amount?: number, options?: Expiry): Promise<number>;
  increment(key: string, amount: bigint, options?: Expiry): Promise<bigint>;
  /** Stores a value and resolves to its key, which is generated if omitted. */
  set(value: Payload, key?: string, options?: Expiry): Promise<string>;
  /** Appends to a key's value and resolves to the new length. */
  append(value: Payload, key: string): Promise<number>;
  /** Deletes a key and resolves to whether it existed. */
  delete(key: string): Promise<boolean>;
  /** Lists the keys that start with `prefix`, in sorted order. */
  list(prefix?: string): Promise<string[]>;
  /**
   * Returns a view of the store that contains only the keys of one session. With `ttlMs`, the session expires that
   * long after the last write through a view with a ttl.
   */
  session(name: string, options?: Expiry): Store;
  /** Atomically deletes all keys of a session and resolves to their number. */
  drop(): Promise<number>;
  /** Resolves to the store's current version, from which a watch can start. */
  now(): Promise<Version>;
  /**
   * Yields each change to keys that start with `prefix`, once and in order. It starts after the version `after`, or
   * when iteration begins. Throws `WatchGap` if changes were missed, and `WaitTimeout` if there is no change for
   * `timeoutMs`.
   */
  watch(prefix?: string, options?: { after?: Version; timeoutMs?: number }): AsyncGenerator<Change, never>;
}

export interface Expiry {
  /** The time to live. By default, data stays until it is deleted. */
  ttlMs?: number;
}

/** A version of a store. `number` counts its writes, and `epoch` changes when the store restarts empty. */
export interface Version {
  readonly epoch: number;
  readonly number: number;
}

/** One change to a store. A `drop` deletes all keys that start with `key`. */
export interface Change {
  readonly kind: "set" | "delete" | "drop";
  readonly key: string;
  /** The complete new value. Empty if there is none. */
  readonly value: Uint8Array;
  /** The version from which a watch can resume after this change. */
  readonly version: Version;
}

/** A result of a SourceServer for one branch of the route. */
export class Output<Result extends Value = Payload> {
  constructor(branch: string, result: Result);
  readonly branch: string;
  readonly result: Result;
}

/**
 * Throw this in a function to run it again later, whatever its `retryOn` says. The try counts against its `retries`. If
 * none are left, the message fails with HandlerFailed.
 */
export class Retry extends Error {
  /** `delayMs` applies whatever `maxBackoffMs` is. By default the function's backoff applies. */
  constructor(reason?: string, options?: { delayMs?: number; cause?: unknown });
  readonly delayMs?: number;
}

type One = Payload | Output;

/** One result, none, or several. */
export type Results = One | null | undefined | void | Iterable<One> | AsyncIterable<One>;

export type Run = (payload: Buffer, message: Message) => Results | Promise<Results>;

/** A function of a ReduceServer, which combines two payloads into one. */
export type Fold = (one: Buffer, other: Buffer, message: Message) => Payload | Promise<Payload>;

/** A `gather` or zip function. It takes all parts of a message in order, with undefined for a part without a result. */
export type Join<Part = Buffer | undefined> = (parts: Part[], message: Message) => Results | Promise<Results>;

/** A batch function, which returns a result or an error for each payload. */
export type Batch = (payloads: Buffer[], messages: Message[]) => (Results | Error)[] | Promise<(Results | Error)[]>;

export interface FunctionOptions {
  /** How many times to retry a message when the function throws. */
  retries?: number;
  /** The delay before the first retry. It doubles for each further retry, up to `maxBackoffMs`. */
  backoffMs?: number;
  /** The longest delay between retries. By default it is a minute or `backoffMs`, whichever is larger. */
  maxBackoffMs?: number;
  /** The limit on calls across all instances, such as "50/s", "600/min" or "1000/h". */
  rate?: string;
  /** Returns whether to retry after this error. By default, all but the function's own `ApplicationError` are retried. `Retry` always is. */
  retryOn?: (error: unknown) => boolean;
  /** The time limit for one call. A process that exceeds it is killed, but see `concurrentCalls`. */
  timeoutMs?: number;
  /** Fail a message instead of running it again when its process is lost. */
  atMostOnce?: boolean;
  /** The number of processes per instance that run the function concurrently. */
  concurrency?: number;
  /**
   * The number of calls that may be in progress at once in a single process. A call that times out has its
   * `message.signal` aborted. This cannot be combined with `concurrency`.
   */
  concurrentCalls?: number;
  /**
   * What happens to nested calls when the caller leaves. By default they run to their end, but those in progress have
   * their `message.signal` aborted. With true, they are cancelled and throw `JobCancelled`. With false, they are not told.
   */
  cancellable?: boolean;
  /** Whether the function may return nothing. A caller's `call` then returns None, null or undefined instead of failing. */
  optionalResult?: boolean;
  /** The servers and clients that may call the function in a secure cluster. By default, all members may. */
  callers?: readonly string[];
  /** The branch names that the function's results use. A route with other branches is rejected immediately. */
  outputs?: readonly string[];
}

/** The function type `Signature`, with payloads of type `In` and, unless `Out` is never, results of type `Out`. */
type Retyped<Signature, In, Out> = Signature extends (...parameters: infer Parameters) => infer Result
  ? (...parameters: { [I in keyof Parameters]: Decoded<Parameters[I], In> }) => [Out] extends [never] ? Result : Out | Promise<Out>
  : never;
type Decoded<Parameter, In> = Parameter extends Buffer ? In : Parameter extends (infer Item)[] ? Decoded<Item, In>[] : Parameter;

type Returning<Signature, In, Json> =
  | { run: Retyped<Signature, In, never>; returns?: "bytes" | "text" }
  | { run: Retyped<Signature, In, Json>; returns: "json" };

/** A function with its encodings. A JSON payload is `any`, so that the function can declare the type that it expects. */
type Encoded<Signature, Json> =
  | ({ takes?: "bytes" } & Returning<Signature, Buffer, Json>)
  | ({ takes: "text" } & Returning<Signature, string, Json>)
  | ({ takes: "json" } & Returning<Signature, any, Json>);

/**
 * A function, or an object with the function as `run` and its options. `takes` and `returns` are the encodings of its payloads and results. With
 * `batch`, each call takes up to that many waiting messages.
 */
export type ServerFunction<Signature = Run> =
  | (Signature & { batch?: undefined; takes?: undefined })
  | (FunctionOptions & Encoded<Signature, Value | void> & { batch?: undefined })
  | (FunctionOptions & Encoded<Batch, (Value | undefined)[]> & { batch: number });

/** Passed to `gather` in place of the result of a failed part. */
export class PartFailed {
  private constructor();
  /** The part's index, from 0. */
  readonly part: number;
  /** The category of the failure, such as HANDLER_RAISED. */
  readonly reason: string;
  /** The exception's type. `text` is its message. */
  readonly kind: string;
  readonly text: string;
}

export interface Plain {
  kind?: "RegisteredServer" | "ButterflyServer" | "SourceServer" | "SinkServer";
  /** For a SinkServer: how the results of several branches are joined. The default is "arrival". */
  join?: "arrival" | "order";
  /** For a SinkServer: whether messages end here, with the functions' results discarded. */
  consume?: boolean;
}

export interface Sink {
  kind: "SinkServer";
  consume?: boolean;
}

/**
 * Options of a server whose `scatter` function splits each message, and whose `gather` function combines the results.
 */
export interface ScatterGather {
  kind: "ScatterGatherServer";
  /** What happens to a message when one of its parts fails. By default, the whole message fails. */
  partial?: "fail" | "skip" | "show";
  /** The time after `scatter` at which unfinished parts fail. */
  partDeadlineMs?: number;
}

/** Options of a reducing server. Its optional `key` function returns the key by which a payload is grouped. */
export interface Reduce {
  kind: "ReduceServer";
  /** Emit results after this many messages. By default, results are emitted at the end of the job. */
  every?: number;
}

export interface ServerOptions {
  /** The maximum size of a result in bytes. The default is 32 MiB. */
  maxPayloadBytes?: number;
  /** Called in each process before it accepts messages. `db` is the directory given to `palm run --db`. */
  start?: (settings: { db?: string }) => void | Promise<void>;
  /** Called when the instance becomes its server's leader. Terms only increase. Use this to initialize the store. */
  term?: (term: number, message: Message) => unknown;
  /** Called on a graceful shutdown. */
  close?: () => void | Promise<void>;
}

type Functions<Name extends string, Signature, Special extends string = never, Other = Signature> = {
  [One in Name]: One extends Special ? ServerFunction<Other> : ServerFunction<Signature>;
};

/** Serves functions until PALM ends this process. Each process runs one call at a time, except with `concurrentCalls`. */
export function serve<Name extends string>(name: string, functions: Functions<Name, Run>, options?: ServerOptions & Plain): void;
export function serve<Name extends string>(
  name: string,
  functions: Functions<Name, Run, "gather", Join>,
  options: ServerOptions & ScatterGather & { partial?: "fail" | "skip" },
): void;
export function serve<Name extends string>(
  name: string,
  functions: Functions<Name, Run, "gather", Join<Buffer | undefined | PartFailed>>,
  options: ServerOptions & ScatterGather & { partial: "show" },
): void;
export function serve<Name extends string>(
  name: string,
  functions: Functions<Name, Fold, "key", Run>,
  options: ServerOptions & Reduce,
): void;
export function serve<Name extends string>(
  name: string,
  functions: Functions<Name, Join>,
  options: ServerOptions & Sink & { join: "zip" },
): void;
