package io.palm;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;

/** Options for a job or call, such as {@code new Options().ordered().timeout(Duration.ofSeconds(2))}. */
public final class Options {
    boolean ordered;
    boolean atMostOnce;
    Duration timeout = Duration.ZERO;
    Duration deadline = Duration.ZERO;
    byte[] trace = {};
    String session = "";
    String affinity = "";
    final Map<String, String> headers = new LinkedHashMap<>();

    /** Delivers results in the order of their messages. */
    public Options ordered() {
        ordered = true;
        return this;
    }

    /** Never runs a message twice. A message that may have run fails with {@link PalmException.FateUnknown}. */
    public Options atMostOnce() {
        atMostOnce = true;
        return this;
    }

    /** Sets how long to wait for the result of a call, or for each result of a job. */
    public Options timeout(Duration time) {
        timeout = time;
        return this;
    }

    /** Sets a deadline. Messages without a result by then fail, and those that have not started are not run. */
    public Options deadline(Duration time) {
        deadline = time;
        return this;
    }

    /** Sets the trace id (W3C Trace Context, 16 bytes), which is visible to functions and in logs. */
    public Options trace(byte[] id) {
        trace = id.clone();
        return this;
    }

    /** Adds a header, which functions read from {@link Message#headers}. Up to 64 headers and 8 KiB are allowed. */
    public Options header(String name, String value) {
        headers.put(Objects.requireNonNull(name, "name"), Objects.requireNonNull(value, "value"));
        return this;
    }

    /**
     * Makes a call or stream prefer the instance that others with this key use. This gives neither order nor exclusion.
     * Jobs refuse it.
     */
    public Options affinity(String key) {
        affinity = checkAffinity(key);
        return this;
    }

    static String checkAffinity(String key) {
        if (Objects.requireNonNull(key, "key").isEmpty()) {
            throw new PalmException.BadRequest("affinity must not be empty", true);
        }
        return key;
    }

    /** Sets the session whose stored state the functions can use. Applies only to jobs. */
    public Options session(String name) {
        session = name;
        return this;
    }
}
