package io.palm;

import io.palm.Wire.Writer;
import java.io.IOException;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Sends a task's progress at once, unless it has just sent a value. A timer then sends the latest. */
final class ProgressSender {
    static final int MAX_BYTES = 4096;

    private final InstanceConnection connection;
    private final Map<JobInfo, Writer> unsent = new LinkedHashMap<>();
    private volatile boolean isPausing;

    ProgressSender(InstanceConnection connection) {
        this.connection = connection;
    }

    /** Decodes a progress value, or an error's details. Unlike in a payload, a string is quoted. Returns null if there is none. */
    static <T> T read(byte[] json, Class<T> type) {
        try {
            return json.length == 0 ? null : Json.mapper().readValue(json, type);
        } catch (IOException error) {
            throw JsonReader.explain(error);
        }
    }

    /** Tells the instance that the function continues from its checkpoint, so that its increments are counted from there. */
    void sendRead(Work work) {
        connection.send(InstanceConnection.PROGRESS, report(work).number(4, 1));
    }

    synchronized void add(Work work, long pauseMicros) {
        unsent.put(work.firstJob(), report(work));
        if (!isPausing) {
            sendAndPause(pauseMicros);
        }
    }

    /** Sends the latest values now. Call this before an outcome or an increment is sent. */
    void flush() {
        if (isPausing) { // otherwise nothing is waiting
            send();
        }
    }

    private synchronized void sendAndPause(long pauseMicros) {
        isPausing = pauseMicros > 0 && !unsent.isEmpty();
        send();
        if (isPausing) {
            // The common pool may be busy with the function's own work, so the timer's thread sends.
            CompletableFuture.delayedExecutor(pauseMicros, TimeUnit.MICROSECONDS, Runnable::run).execute(() -> sendAndPause(pauseMicros));
        }
    }

    private synchronized void send() {
        unsent.values().forEach(report -> connection.send(InstanceConnection.PROGRESS, report));
        unsent.clear();
    }

    private static Writer report(Work work) {
        JobInfo job = work.firstJob();
        return new Writer().bytes(1, job.task).bytes(2, job.progress).message(3, work.reference());
    }
}
