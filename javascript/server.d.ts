import type { Payload, Value } from "./palm.js";

/** Metadata of the message that a function is handling, and access to the cluster. */
export interface Message {
  /** The id of the client that sent the message. `job` is the number of that client's job. */
  readonly client: string;
  readonly job: number;
  /** The message's index in the job, which stays the same when it is redelivered. */
  readonly sequence: number;
  /** The message's part number at each split so far. Empty for a whole message. */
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
  /** Calls another server and resolves to its result. The call inherits this message's deadline and trace id. */
  call(route: string, payload: Value, options?: { timeoutMs?: number; returns?: "bytes" }): Promise<Buffer>;
  call(route: string, payload: Value, options: { timeoutMs?: number; returns: "text" }): Promise<string>;
  call<T = unknown>(route: string, payload: Value, options: { timeoutMs?: number; returns: "json" }): Promise<T>;
  /** Writes a line to the instance's log, tagged with this message. */
  log(line: string, level?: "debug" | "info" | "warning" | "error"): void;
  /** Logs that the code has reached a named point. */
  mark(name: string): void;
  /** The store of this server. */
  readonly store: Store;
}

/** The key-value store of a server, which all its instances share. */
export interface Store {
  get(key: string): Promise<Buffer | undefined>;
  /** Stores a value, replacing any previous one. */
  put(key: string, value: Payload): Promise<void>;
  /** Stores a value and resolves to its key, which is generated if omitted. */
  set(value: Payload, key?: string): Promise<string>;
  /** Appends to a key's value and resolves to the new length. */
  append(value: Payload, key: string): Promise<number>;
  /** Deletes a key and resolves to whether it existed. */
  delete(key: string): Promise<boolean>;
  /** Lists the keys that start with `prefix`, in sorted order. */
  list(prefix?: string): Promise<string[]>;
  /** Returns a view of the store with the separate keys of one session. */
  session(name: string): Store;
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

/** A version of a store. `number` counts its writes, and `epoch` changes when the store starts afresh. */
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
  /** The delay before the first retry. It doubles for each further retry. */
  backoffMs?: number;
  /** Returns whether to retry after this error. By default, all errors are retried. */
  retryOn?: (error: unknown) => boolean;
  /** The time limit for one call. A process that exceeds it is killed. */
  timeoutMs?: number;
  /** Fail a message instead of running it again when its process is lost. */
  atMostOnce?: boolean;
  /** The number of processes per instance that run the function concurrently. */
  concurrency?: number;
  /** The servers and clients that may call the function in a secure cluster. By default, all members may. */
  callers?: readonly string[];
  /** The branch names that its results use. A route with other branches is rejected immediately. */
  outputs?: readonly string[];
}

/** The type of function `Its`, with payloads of type `In` and, unless `Out` is never, results of type `Out`. */
type Retyped<Its, In, Out> = Its extends (...parameters: infer Parameters) => infer Result
  ? (...parameters: { [I in keyof Parameters]: Decoded<Parameters[I], In> }) => [Out] extends [never] ? Result : Out | Promise<Out>
  : never;
type Decoded<Parameter, In> = Parameter extends Buffer ? In : Parameter extends (infer Item)[] ? Decoded<Item, In>[] : Parameter;

type Returning<Its, In, Json> =
  | { run: Retyped<Its, In, never>; returns?: "bytes" | "text" }
  | { run: Retyped<Its, In, Json>; returns: "json" };

/** A function with its encodings. A JSON payload is `any`, so that the function can declare the type that it expects. */
type Encoded<Its, Json> =
  | ({ takes?: "bytes" } & Returning<Its, Buffer, Json>)
  | ({ takes: "text" } & Returning<Its, string, Json>)
  | ({ takes: "json" } & Returning<Its, any, Json>);

/**
 * A function, optionally with options. `takes` and `returns` are the encodings of its payloads and results. With
 * `batch`, each call takes up to that many waiting messages.
 */
export type ServerFunction<Its = Run> =
  | (Its & { batch?: undefined; takes?: undefined })
  | (FunctionOptions & Encoded<Its, Value | void> & { batch?: undefined })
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
  start?: (place: { db?: string }) => void | Promise<void>;
  /** Called when the instance becomes its server's leader. Terms only increase. Use this to initialize the store. */
  term?: (term: number, message: Message) => unknown;
  /** Called on a graceful shutdown. */
  close?: () => void | Promise<void>;
}

type Functions<Name extends string, Its, Special extends string = never, Other = Its> = {
  [One in Name]: One extends Special ? ServerFunction<Other> : ServerFunction<Its>;
};

/** Serves functions until PALM ends this process. Each process runs one call at a time. */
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
