package io.palm;

import java.math.BigDecimal;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/** Options for a background task, such as {@code new TaskOptions().id("order-7").delay(Duration.ofMinutes(5))}. */
public final class TaskOptions {
    String id;
    final Map<String, String> parameters = new LinkedHashMap<>();
    final List<String> after = new ArrayList<>();
    final Map<String, String> headers = new LinkedHashMap<>();

    /** Sets the task's id. If a task with this id exists, that task is returned and no other is stored. */
    public TaskOptions id(String value) {
        id = Objects.requireNonNull(value, "id");
        return this;
    }

    /** Starts the task no earlier than this long from now. */
    public TaskOptions delay(Duration time) {
        return set("delay", seconds(time));
    }

    /** Starts the task no earlier than this time. */
    public TaskOptions at(Instant time) {
        return set("at", time.toString());
    }

    /** Fails the task with {@link PalmException.DeadlineExpired} unless it starts within this time. */
    public TaskOptions expires(Duration time) {
        return set("expires", seconds(time));
    }

    public TaskOptions expires(Instant time) {
        return set("expires", time.toString());
    }

    /** Makes the tasks with this key run one at a time, in the order in which they were enqueued. */
    public TaskOptions key(String value) {
        return set("key", Objects.requireNonNull(value, "key"));
    }

    /** Lets this many tasks with the {@link #key} run at once. They still start in order. */
    public TaskOptions limit(int tasks) {
        return set("limit", Integer.toString(tasks));
    }

    /** Sets the rate of the {@link #key}, such as {@code "10/s"}, at each function that has a {@code key_rate}. */
    public TaskOptions keyRate(String rate) {
        return set("key_rate", Objects.requireNonNull(rate, "keyRate"));
    }

    /** With false, later tasks with the {@link #key} pass this one while it waits for a retry, a snooze or a delay. */
    public TaskOptions ordered(boolean value) {
        return set("ordered", Boolean.toString(value));
    }

    /** Returns the task with this value, route and payload instead of storing another, if it has yet to start. */
    public TaskOptions unique(String value) {
        return set("unique", Objects.requireNonNull(value, "unique"));
    }

    /** Starts the task only when the tasks with these ids are done. */
    public TaskOptions after(String... ids) {
        after.addAll(List.of(ids));
        return this;
    }

    /** Sets how long the task and its result are kept after it has finished. */
    public TaskOptions keep(Duration time) {
        return set("keep", seconds(time));
    }

    /** Sets the priority. Tasks with a higher one start first, and the default is 0. */
    public TaskOptions priority(int value) {
        return header("Palm-Priority", Integer.toString(value));
    }

    /** Sets the trace id (W3C Trace Context, 16 bytes), which is visible to functions and in logs. */
    public TaskOptions trace(byte[] traceId) {
        if (traceId.length != 16) {
            throw new PalmException.BadRequest("the trace id has " + traceId.length + " bytes; it must have 16", true);
        }
        return header("traceparent", "00-" + HexFormat.of().formatHex(traceId) + "-0000000000000001-00");
    }

    /** Adds an HTTP header. It reaches the function only if the gateway has {@code --forward-header} with its name. */
    public TaskOptions header(String name, String value) {
        if (!value.chars().allMatch(character -> ' ' <= character && character <= '~')) {
            throw new PalmException.BadRequest("the value of the header " + name + " must be printable ASCII", true);
        }
        headers.put(Objects.requireNonNull(name, "name"), value);
        return this;
    }

    static String seconds(Duration time) {
        return BigDecimal.valueOf(time.getSeconds()).add(BigDecimal.valueOf(time.getNano(), 9)).toPlainString();
    }

    private TaskOptions set(String name, String value) {
        parameters.put(name, value);
        return this;
    }
}
