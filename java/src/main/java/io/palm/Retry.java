package io.palm;

import java.time.Duration;
import java.util.Optional;

/**
 * Throw this in a function to run it again later, whatever its {@link PalmFunction#retryOn} says. The try counts against
 * {@link PalmFunction#retries}. If none are left, the message fails with {@link PalmException.HandlerFailed}.
 */
public class Retry extends RuntimeException {
    private static final long serialVersionUID = 1;
    /** Python's limit, about 30 years. */
    private static final Duration MAX_DELAY = Duration.ofSeconds(1_000_000_000);

    private final Duration delay;

    /** Asks for a retry after the function's backoff. The reason appears in the log and in the history of a task. */
    public Retry(String reason) {
        this(reason, null);
    }

    /** Asks for a retry after a delay, whatever {@link PalmFunction#maxBackoff} is. */
    public Retry(String reason, Duration delay) {
        super(reason == null || reason.isEmpty() ? "the function asked to be retried" : reason);
        if (delay != null && (delay.isNegative() || delay.compareTo(MAX_DELAY) > 0)) {
            throw new PalmException.BadRequest("delay is " + delay + "; it must be 0 to " + MAX_DELAY.getSeconds() + " seconds", true);
        }
        this.delay = delay;
    }

    /** Returns the delay, or nothing if the function's backoff applies. */
    public Optional<Duration> delay() {
        return Optional.ofNullable(delay);
    }
}
