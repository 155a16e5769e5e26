package io.palm;

import io.palm.Wire.Writer;
import java.util.Iterator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.TimeUnit;

/**
 * A thread-safe client that calls a cluster's functions through its gateways ({@code palm gateway}).
 *
 * <p>It connects to one gateway at a time. If the connection is lost, calls and jobs resume on the next gateway, or on
 * the same one when it is back. Messages that may already have run are run again, unless the function or the caller
 * asks for at-most-once execution. Those fail with {@link PalmException.FateUnknown}.
 */
public final class PalmClient implements AutoCloseable {
    private static final int MAX_PAYLOAD_BYTES = 32 << 20;

    private final Gateways gateways;

    /** Creates a client for the URLs that {@code palm gateway} prints. The default is http://127.0.0.1:8080/. */
    public PalmClient(String... urls) {
        this("", List.of(urls));
    }

    /** Creates a client for gateways that require a bearer token. */
    public PalmClient(String token, List<String> urls) {
        gateways = new Gateways(urls.isEmpty() ? List.of("http://127.0.0.1:8080/") : List.copyOf(urls), token);
    }

    /**
     * Sends one message and waits for its result. {@code route} is {@code "server.function"}, or a comma-separated list
     * of such stages.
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
        } catch (InterruptedException nobodyWaits) {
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
        return callAsync(route, payload, PayloadType.of(returns), new Options());
    }

    public <T> CompletableFuture<T> callAsync(String route, Object payload, PayloadType<T> returns, Options options) {
        CompletableFuture<byte[]> call = callAsync(route, PayloadType.encode(payload), options);
        CompletableFuture<T> decoded = call.thenApply(returns::decodeResult);
        decoded.whenComplete((result, error) -> call.cancel(true)); // cancellation does not propagate upstream by itself
        return decoded;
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
        return new PalmJob(gateways, described(route, options), options, payloads);
    }

    /** Closes the client. Open jobs and calls fail with {@link PalmException.ClientClosed}. */
    @Override
    public void close() {
        gateways.close();
    }

    static void check(byte[] payload) {
        if (payload.length > MAX_PAYLOAD_BYTES) {
            throw new PalmException.PayloadTooLarge(
                "a payload of " + payload.length + " bytes exceeds " + MAX_PAYLOAD_BYTES + ": split it", true);
        }
    }

    private static Writer described(String route, Options options) {
        Writer begin = new Writer();
        for (String stage : route.split(",")) {
            begin.text(1, stage.strip());
        }
        return begin
            .number(3, options.ordered ? 1 : 0)
            .number(4, options.atMostOnce ? 1 : 0)
            .number(5, options.timeout.toNanos() / 1000)
            .number(6, options.deadline.toNanos() / 1000)
            .bytes(7, options.trace)
            .text(8, options.session);
    }

    private final class Call extends Gateways.Open {
        final CompletableFuture<byte[]> answer = new CompletableFuture<>();
        private final Writer begin;
        private final byte[] payload;
        /** Completes the future, and therefore runs the caller's callbacks. */
        private final Executor executor;
        private boolean hasBegun;
        private boolean wasSent;

        Call(String route, byte[] payload, Options options, Executor executor) {
            check(payload);
            this.begin = described(route, options).number(2, 1);
            this.payload = payload;
            this.executor = executor;
            // Let the gateway's timeout fire first, because its error is more informative.
            long patience = options.timeout.isZero() ? TimeUnit.SECONDS.toNanos(60) : options.timeout.toNanos();
            givesUpAt = System.nanoTime() + patience + TimeUnit.SECONDS.toNanos(1);
            gateways.open(this);
            answer.whenComplete((result, error) -> {
                if (answer.isCancelled()) {
                    gateways.leave(this);
                }
            });
        }

        @Override
        void begin() {
            hasBegun = false;
        }

        @Override
        void pause() {
            // The timeout keeps running, with or without a gateway.
        }

        @Override
        Writer say() {
            Writer up = new Writer().number(1, number);
            if (answer.isCancelled()) {
                boolean isKnown = hasBegun;
                hasBegun = false;
                return isKnown ? up.number(6, 1) : null;
            } else if (hasBegun) {
                return null;
            }
            Writer told = new Writer().fields(begin);
            if (wasSent) {
                told.entry(9, 0);
            }
            hasBegun = wasSent = true;
            return up.message(2, told).bytes(3, payload);
        }

        @Override
        void hear(Down down) {
            if (down.error != null) {
                fail(down.error);
            } else {
                executor.execute(() -> answer.complete(down.payloads.get(0)));
            }
        }

        @Override
        void fail(PalmException error) {
            executor.execute(() -> answer.completeExceptionally(error));
        }
    }
}
