package io.palm;

import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Marks a method that clients can call as {@code "server.name"}. The method takes one payload of any
 * {@link PayloadType}, or {@linkplain Param named parameters}. It returns a value or an {@link Output}, an
 * {@link Iterable}, {@code Iterator} or {@code Stream} for several results, or null for no result. A caller
 * that uses {@link PalmClient#stream} gets each result as soon as it is produced.
 *
 * <p>A method cannot be served if it is private, shares its name with another, or has unsupported types. If it is
 * public, the server then does not start.
 */
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface PalmFunction {
    /** The value of {@link #callers} that allows every member of the cluster to call the function. */
    String ALL = "*";

    /** The function's name. Defaults to the method's name. */
    String name() default "";

    /** How many times to retry a message when the function throws one of {@link #retryOn}. */
    int retries() default 0;

    /** Seconds before the first retry. The delay doubles for each further retry, up to {@link #maxBackoff}. */
    double backoff() default 0.1;

    /** The longest delay between retries in seconds. With 0, it is 60 or {@link #backoff}, whichever is larger. */
    double maxBackoff() default 0;

    /**
     * The exception types that are retried. {@link Retry} always is. The function's own
     * {@link PalmException.ApplicationError} is retried only if this lists that class or a matching subclass.
     */
    Class<? extends Throwable>[] retryOn() default {Exception.class};

    /** The time limit for one call in seconds, or 0 for none. A process that exceeds it is killed, but see {@link #threads}. */
    double timeout() default 0;

    /** Whether to fail a message instead of running it again when its process is lost. */
    boolean atMostOnce() default false;

    /** The number of processes per instance that run the function concurrently. */
    int concurrency() default 1;

    /**
     * The number of threads that run the function concurrently, in one process and on one server object, or 0 for one
     * call at a time. The function must be thread-safe. A call that times out or is no longer needed is interrupted.
     * This cannot be combined with {@link #concurrency}.
     */
    int threads() default 0;

    /**
     * The maximum batch size, or 0 for no batching. A batch function takes a {@code List} of the waiting
     * payloads, and returns a {@code List} with one result for each. A {@link Throwable} in that list fails its
     * message, and a thrown exception fails the whole batch.
     */
    int batch() default 0;

    /** The limit on calls across all instances, such as {@code "50/s"}, {@code "600/min"} or {@code "1000/h"}. */
    String rate() default "";

    /**
     * What happens to nested calls when the caller leaves. By default they run to their end, but one that the function
     * is waiting for sees {@link Palm#isCancelled}. With {@code cancellable = true}, that call is cancelled and throws
     * {@code JobCancelled}. With {@code cancellable = false}, it is not told.
     */
    boolean[] cancellable() default {};

    /** The servers and clients that may call the function in a secure cluster. */
    String[] callers() default {ALL};

    /** The branch names that the function's results use. A route with other branches is rejected immediately. */
    String[] outputs() default {};
}
