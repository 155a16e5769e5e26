package io.palm;

import io.palm.PalmException.ApplicationError;
import io.palm.Signature.BadPayload;
import io.palm.Wire.Writer;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.UndeclaredThrowableException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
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

    /** {@code isShared} says whether the function threw the exception for a batch of several messages. */
    static byte[] encode(Throwable thrown, PalmFunction options, boolean isShared) {
        Throwable carried = chainOfCauses(thrown).stream().filter(link -> !isCarrier(link)).findFirst().orElse(thrown);
        Throwable error = carried instanceof ApplicationError ? carried : thrown;
        StringWriter trace = new StringWriter();
        String text = "<" + error.getClass().getSimpleName() + " whose getMessage() failed>";
        try {
            text = Objects.requireNonNullElse(error.getMessage(), "");
            error.printStackTrace(new PrintWriter(trace));
        } catch (RuntimeException | StackOverflowError unprintable) { // ending the process would run the function again
            trace.append(error.getClass().getName());
            Arrays.stream(error.getStackTrace()).forEach(frame -> trace.append("\n\tat " + frame));
        }
        boolean mayRetry = isRetried(isOwnAnswer(error) ? error : thrown, options);
        Writer failure = new Writer();
        String kind = error instanceof BadPayload ? BAD_PAYLOAD : error.getClass().getName();
        if (error instanceof ApplicationError answer && answer.isReceived) {
            kind = "HandlerFailed";
            text = answer.server() + "." + answer.function() + " raised " + answer.kind() + ": " + text;
        } else if (error instanceof ApplicationError answer) {
            kind = answer.handler.kind;
            writeAnswer(failure, answer);
            boolean hasDefaultRetries = options.retries() > 0 && Arrays.equals(options.retryOn(), new Class<?>[] {Exception.class});
            failure.flag(11, isShared && hasDefaultRetries);
        }

        boolean isWrapped = false;
        for (Throwable link : chainOfCauses(error)) {
            if (link instanceof PalmException palm && !isOwnAnswer(link)) {
                failure.message(5, palm.encode()).flag(6, isWrapped);
                break;
            } else if (link instanceof Retry retry && !isWrapped) {
                mayRetry = true;
                if (options.retries() == 0) {
                    text += ", but it has no retries: set @PalmFunction(retries = ...)";
                }
                retry.delay().ifPresent(delay -> failure.entry(7, TimeUnit.MICROSECONDS.convert(delay)));
            }
            isWrapped |= !isCarrier(link);
        }
        failure
            .text(1, kind)
            .text(2, text)
            .text(3, trace.toString())
            .flag(4, mayRetry && options.retries() > 0);
        return Arrays.copyOf(failure.data(), failure.size());
    }

    private static boolean isRetried(Throwable error, PalmFunction options) {
        Class<?> broadest = isOwnAnswer(error) ? ApplicationError.class : Throwable.class;
        return !(error instanceof BadPayload) && Arrays.stream(options.retryOn()).filter(broadest::isAssignableFrom).anyMatch(kind -> kind.isInstance(error));
    }

    private static boolean isOwnAnswer(Throwable error) {
        return error instanceof ApplicationError answer && !answer.isReceived;
    }

    private static void writeAnswer(Writer failure, ApplicationError answer) {
        failure.number(8, answer.status()).bytes(9, answer.handler.details);
        for (Class<?> base = answer.getClass().getSuperclass(); !base.isAssignableFrom(ApplicationError.class); base = base.getSuperclass()) {
            failure.text(10, base.getSimpleName());
        }
    }

    /** Futures and proxies only carry an exception. Any other wrapper is the function's own error. */
    private static boolean isCarrier(Throwable error) {
        return error instanceof CompletionException || error instanceof ExecutionException || error instanceof UndeclaredThrowableException;
    }

    /** Returns an exception and each of its causes once. */
    private static List<Throwable> chainOfCauses(Throwable error) {
        List<Throwable> chain = new ArrayList<>();
        Set<Throwable> seen = Collections.newSetFromMap(new IdentityHashMap<>());
        for (Throwable link = error; link != null && seen.add(link); link = link.getCause()) {
            chain.add(link);
        }
        return chain;
    }

    private static byte[] stopped() {
        Writer failure = new Writer().text(1, "palm.Stopped");
        return Arrays.copyOf(failure.data(), failure.size());
    }
}
