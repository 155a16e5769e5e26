package io.palm;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Locale;

/**
 * The state of a background task at one moment. A time is null if it does not apply yet.
 *
 * @param route the route as text, such as {@code "mail.render -> mail.send"}
 * @param key the task's {@link TaskOptions#key}, or null
 * @param dueAt when a delayed task becomes due
 * @param startedAt when a dispatcher last claimed the task
 * @param expiresAt when a finished task will be deleted
 * @param attempts how often a dispatcher has claimed the task, including for retries
 * @param error the exception that {@link PalmTask#result} throws for a failed task, or null
 */
public record TaskInfo(
        String id,
        State state,
        String route,
        int priority,
        String key,
        Instant enqueuedAt,
        Instant dueAt,
        Instant startedAt,
        Instant finishedAt,
        Instant expiresAt,
        int attempts,
        PalmException error) {
    /** A cancelled task has failed with {@link PalmException.JobCancelled}. */
    public enum State {
        WAITING,
        RUNNING,
        DONE,
        FAILED
    }

    static TaskInfo read(JsonNode task) {
        return new TaskInfo(
            task.path("id").asText(),
            State.valueOf(task.path("state").asText().toUpperCase(Locale.ROOT)),
            task.path("route").asText(),
            task.path("priority").asInt(),
            task.path("key").textValue(),
            time(task.path("enqueued_at")),
            time(task.path("due_at")),
            time(task.path("started_at")),
            time(task.path("finished_at")),
            time(task.path("expires_at")),
            task.path("attempts").asInt(),
            task.hasNonNull("error") ? GatewayHttp.errorOf(task.get("error")) : null);
    }

    private static Instant time(JsonNode seconds) {
        return seconds.isNumber() ? Instant.EPOCH.plus(Math.round(seconds.asDouble() * 1e6), ChronoUnit.MICROS) : null;
    }
}
