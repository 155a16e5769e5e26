package io.palm;

import io.palm.Wire.Writer;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.stream.Stream;

/**
 * A thread-safe client that calls a cluster's functions through its gateways ({@code palm gateway}).
 *
 * <p>It connects to one gateway at a time. If the connection is lost, calls and jobs resume on the next gateway, or on
 * the same one when it is back. Messages that may already have run are run again, unless the function or the caller
 * asks for at-most-once execution. In that case they fail with {@link PalmException.FateUnknown}.
 */
public final class PalmClient implements AutoCloseable {
    private static final int MAX_PAYLOAD_BYTES = 32 << 20;

    private final Gateways gateways;
    private final GatewayHttp tasks;

    /** Creates a client for the URLs that {@code palm gateway} prints. The default is http://127.0.0.1:8080/. */
    public PalmClient(String... urls) {
        this("", List.of(urls));
    }

    /** Creates a client for gateways that require a bearer token. */
    public PalmClient(String token, List<String> urls) {
        List<String> all = urls.isEmpty() ? List.of("http://127.0.0.1:8080/") : List.copyOf(urls);
        gateways = new Gateways(all, token);
        tasks = new GatewayHttp(all, token);
    }

    /**
     * Sends one message and waits for its result. {@code route} is {@code "server.function"}, or a comma-separated list
     * of such stages. Returns null if the function is declared to have no result, as with Python's {@code -> None}.
     */
    public byte[] call(String route, byte[] payload) {
        return call(route, payload, new Options());
    }

    public byte[] call(String route, byte[] payload, Options options) {
        Call call = new Call(route, payload, options, Runnable::run);
        try {
            return call.answer.get();
        } catch (ExecutionException failed) {
            throw (PalmException) failed.getCause();
        } catch (InterruptedException interrupted) {
            call.answer.cancel(true);
            Thread.currentThread().interrupt();
            throw new PalmException.JobCancelled("the thread that waited for " + route + " was interrupted", false);
        }
    }

    /**
     * Sends a value of any {@link PayloadType}, and decodes the result. Throws {@link PalmException.MessageFailed} if
     * the result does not match {@code returns}.
     */
    public <T> T call(String route, Object payload, Class<T> returns) {
        return call(route, payload, returns, new Options());
    }

    public <T> T call(String route, Object payload, Class<T> returns, Options options) {
        return call(route, payload, PayloadType.of(returns), options);
    }

    public <T> T call(String route, Object payload, PayloadType<T> returns) {
        return call(route, payload, returns, new Options());
    }

    public <T> T call(String route, Object payload, PayloadType<T> returns, Options options) {
        return returns.decodeResult(call(route, PayloadType.encode(payload), options));
    }

    /** Sends one message without waiting. Cancelling the future cancels the call. */
    public CompletableFuture<byte[]> callAsync(String route, byte[] payload) {
        return callAsync(route, payload, new Options());
    }

    public CompletableFuture<byte[]> callAsync(String route, byte[] payload, Options options) {
        return new Call(route, payload, options, ForkJoinPool.commonPool()).answer;
    }

    public <T> CompletableFuture<T> callAsync(String route, Object payload, Class<T> returns) {
        return callAsync(route, payload, returns, new Options());
    }

    public <T> CompletableFuture<T> callAsync(String route, Object payload, Class<T> returns, Options options) {
        return callAsync(route, payload, PayloadType.of(returns), options);
    }

    public <T> CompletableFuture<T> callAsync(String route, Object payload, PayloadType<T> returns) {
        return callAsync(route, payload, returns, new Options());
    }

    public <T> CompletableFuture<T> callAsync(String route, Object payload, PayloadType<T> returns, Options options) {
        CompletableFuture<byte[]> call = callAsync(route, PayloadType.encode(payload), options);
        CompletableFuture<T> decoded = call.thenApply(returns::decodeResult);
        decoded.whenComplete((result, error) -> call.cancel(true)); // cancellation does not propagate upstream by itself
        return decoded;
    }

    /**
     * Sends one message, and returns its results as the function produces them. Read the stream to its end, or close it
     * to cancel the call. If the call fails, the stream throws the error after the results that have arrived.
     */
    public <T> Stream<T> stream(String route, Object payload, Class<T> returns) {
        return stream(route, payload, PayloadType.of(returns), new Options());
    }

    public <T> Stream<T> stream(String route, Object payload, Class<T> returns, Options options) {
        return stream(route, payload, PayloadType.of(returns), options);
    }

    public <T> Stream<T> stream(String route, Object payload, PayloadType<T> returns) {
        return stream(route, payload, returns, new Options());
    }

    public <T> Stream<T> stream(String route, Object payload, PayloadType<T> returns, Options options) {
        StreamingCall call = new StreamingCall(gateways, encodeBegin(route, options), PayloadType.encode(payload), options);
        gateways.open(call);
        return Stream.generate(call::next).takeWhile(Objects::nonNull).map(returns::decodeResult).onClose(call::close);
    }

    /**
     * Starts a job that sends each payload and yields results as they arrive. Read all of them, or close the job. The
     * payloads can have any {@link PayloadType}.
     */
    public <T> PalmJob job(String route, Iterable<T> payloads) {
        return job(route, payloads, new Options());
    }

    public <T> PalmJob job(String route, Iterable<T> payloads, Options options) {
        return job(route, payloads.iterator(), options);
    }

    public <T> PalmJob job(String route, Iterator<T> payloads, Options options) {
        if (!options.affinity.isEmpty()) {
            throw new PalmException.BadRequest("a job cannot have affinity, because it is spread over all instances: use call or stream", true);
        }
        return new PalmJob(gateways, encodeBegin(route, options), options, payloads);
    }

    /**
     * Stores a background task in the journal, and returns when it is committed. The payload can have any
     * {@link PayloadType}. The gateway and the server need the same {@code --journal}.
     */
    public PalmTask enqueue(String route, Object payload) {
        return enqueue(route, payload, new TaskOptions());
    }

    public PalmTask enqueue(String route, Object payload, TaskOptions options) {
        return PalmTask.enqueue(tasks, route, PayloadType.encode(payload), options);
    }

    /** Returns the handle of a task that any client has enqueued. It does not check that the task exists. */
    public PalmTask task(String id) {
        return new PalmTask(tasks, id);
    }

    /** Closes the client. Open jobs and calls fail with {@link PalmException.ClientClosed}. */
    @Override
    public void close() {
        gateways.close();
        tasks.close();
    }

    static void checkSize(byte[] payload) {
        if (payload.length > MAX_PAYLOAD_BYTES) {
            throw new PalmException.PayloadTooLarge(
                "a payload of " + payload.length + " bytes exceeds " + MAX_PAYLOAD_BYTES + ": split it", true);
        }
    }

    /** Encodes the fields of Begin (protos/gateway.proto) that jobs and calls have in common. */
    private static Writer encodeBegin(String route, Options options) {
        Writer begin = new Writer();
        for (String stage : route.split(",")) {
            begin.text(1, stage.strip());
        }
        options.headers.forEach((name, value) -> begin.bytes(11, PayloadType.encode(name)).bytes(11, PayloadType.encode(value)));
        return begin
            .flag(3, options.ordered)
            .flag(4, options.atMostOnce)
            .number(5, options.timeout.toNanos() / 1000)
            .number(6, options.deadline.toNanos() / 1000)
            .bytes(7, options.trace)
            .text(8, options.session)
            .text(13, options.affinity);
    }

    /** A call with one result. */
    private final class Call extends GatewayCall {
        final CompletableFuture<byte[]> answer = new CompletableFuture<>();
        /** Completes the future, and therefore runs the caller's callbacks. */
        private final Executor executor;

        Call(String route, byte[] payload, Options options, Executor executor) {
            super(encodeBegin(route, options), payload, options);
            this.executor = executor;
            gateways.open(this);
            answer.whenComplete((result, error) -> {
                if (answer.isCancelled()) {
                    cancel(gateways);
                }
            });
        }

        @Override
        void onMessage(Down down) {
            if (down.error != null) {
                fail(down.error);
            } else {
                executor.execute(() -> answer.complete(down.isNone ? null : down.payloads.get(0)));
            }
        }

        @Override
        void fail(PalmException error) {
            executor.execute(() -> answer.completeExceptionally(error));
        }
    }
}
