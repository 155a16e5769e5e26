package io.palm;

import io.palm.Signature.BadPayload;
import io.palm.Wire.Writer;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.UndeclaredThrowableException;
import java.util.Arrays;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;

/** Describes a function's exception to the instance. See Failure in protos/worker.proto. */
final class Failure {
    /** The kind that reports an invalid payload, rather than an error in the function. */
    private static final String BAD_PAYLOAD = "palm.BadPayload";
    /** The failure of a call that has seen a request to stop. See Cancel in protos/worker.proto. */
    static final byte[] STOPPED = stopped();

    private Failure() {}

    static byte[] encode(Throwable error, PalmFunction options) {
        StringWriter trace = new StringWriter();
        String text = "<" + error.getClass().getSimpleName() + " whose getMessage() failed>";
        try {
            text = Objects.requireNonNullElse(error.getMessage(), "");
            error.printStackTrace(new PrintWriter(trace));
        } catch (RuntimeException | StackOverflowError unprintable) { // ending the process would run the function again
            trace.append(error.getClass().getName());
            Arrays.stream(error.getStackTrace()).forEach(frame -> trace.append("\n\tat " + frame));
        }
        boolean mayRetry = !(error instanceof BadPayload) && Arrays.stream(options.retryOn()).anyMatch(kind -> kind.isInstance(error));
        Writer failure = new Writer();

        // Futures and proxies only carry an exception. Any other wrapper is the function's own error.
        boolean isWrapped = false;
        boolean hasError = false;
        Set<Throwable> seen = Collections.newSetFromMap(new IdentityHashMap<>());
        for (Throwable link = error; link != null && !hasError && seen.add(link); link = link.getCause()) {
            if (link instanceof PalmException palm) {
                failure.message(5, palm.encode()).flag(6, isWrapped);
                hasError = true;
            } else if (link instanceof Retry retry && !isWrapped) {
                mayRetry = retry.delay().isEmpty() || Worker.current().settings().revision() >= Settings.WITH_RETRY_OPTIONS;
                if (options.retries() == 0) {
                    text += ", but it has no retries: set @PalmFunction(retries = ...)";
                } else if (!mayRetry) {
                    text += ", but a delay needs a `palm run` that is newer than release 0.4.0";
                }
                retry.delay().ifPresent(delay -> failure.entry(7, TimeUnit.MICROSECONDS.convert(delay)));
            }
            isWrapped |= !(link instanceof CompletionException || link instanceof ExecutionException || link instanceof UndeclaredThrowableException);
        }
        failure
            .text(1, error instanceof BadPayload ? BAD_PAYLOAD : error.getClass().getName())
            .text(2, text)
            .text(3, trace.toString())
            .flag(4, mayRetry && options.retries() > 0);
        return Arrays.copyOf(failure.data(), failure.size());
    }

    private static byte[] stopped() {
        Writer failure = new Writer().text(1, "palm.Stopped");
        return Arrays.copyOf(failure.data(), failure.size());
    }
}
