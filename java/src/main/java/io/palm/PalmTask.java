package io.palm;

import com.fasterxml.jackson.databind.JsonNode;
import io.palm.GatewayHttp.Response;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * A background task in the journal. Get one from {@link PalmClient#enqueue} or {@link PalmClient#task}. The handle holds
 * only the id, so every method asks a gateway, and throws {@link PalmException.NoSuchTask} if the task does not exist.
 */
public final class PalmTask {
    private static final Duration TIMEOUT = Duration.ofSeconds(60);
    /** A long wait is split into requests of this length, which stay within the usual timeouts of proxies. */
    private static final Duration MAX_WAIT = Duration.ofSeconds(20);
    private static final int CONFLICT = 409;

    private final GatewayHttp gateways;
    private final String id;

    PalmTask(GatewayHttp gateways, String id) {
        this.gateways = gateways;
        this.id = Objects.requireNonNull(id, "id");
        if (id.isEmpty() || id.equals(".") || id.equals("..")) {
            throw new PalmException.BadRequest("the task id '" + id + "' cannot be part of a URL: choose another", true);
        }
    }

    static PalmTask enqueue(GatewayHttp gateways, String route, byte[] payload, TaskOptions options) {
        PalmClient.checkSize(payload);
        if (options.parameters.containsKey("limit") && !options.parameters.containsKey("key")) {
            throw new PalmException.BadRequest("limit needs a key, because it counts the running tasks with that key", true);
        }
        // With an id, the request can be repeated at another gateway without storing a second task.
        PalmTask task = new PalmTask(gateways, options.id == null ? UUID.randomUUID().toString().replace("-", "") : options.id);
        StringBuilder path = new StringBuilder("enqueue/" + escape(route) + "?id=" + escape(task.id));
        options.parameters.forEach((name, value) -> path.append('&').append(name).append('=').append(escape(value)));
        options.after.forEach(parent -> path.append("&after=").append(escape(parent)));
        JsonNode accepted = gateways.send("POST", () -> path.toString(), options.headers, payload, TIMEOUT, true).json();
        logWarning(accepted);
        return new PalmTask(gateways, accepted.path("id").asText(task.id)); // with `unique`, it may be another
    }

    /** Returns the task's id, which its function sees as {@link Message#id}. */
    public String id() {
        return id;
    }

    public TaskInfo.State state() {
        return info().state();
    }

    /** Reads the task's state, times and error. */
    public TaskInfo info() {
        return TaskInfo.read(read());
    }

    /** Reads the last stored value of {@link Palm#setProgress} as a value of this type, or null if there is none. */
    public <T> T progress(Class<T> type) {
        JsonNode task = read();
        return task.hasNonNull("progress") ? ProgressSender.read(task.get("progress").toString().getBytes(StandardCharsets.UTF_8), type) : null;
    }

    /** Reads the {@code "server.function"} at which the task waits, runs or has failed, or null once it is done. */
    public String stage() {
        return read().path("stage").textValue();
    }

    /** Reads the task's {@link TaskOptions#limit}, or null if it has none. */
    public Integer limit() {
        JsonNode task = read();
        return task.hasNonNull("limit") ? Integer.valueOf(task.get("limit").asInt()) : null;
    }

    /** Waits up to a minute for the task to finish, and returns its result. */
    public <T> T result(Class<T> returns) {
        return result(returns, TIMEOUT);
    }

    public <T> T result(Class<T> returns, Duration timeout) {
        return result(PayloadType.of(returns), timeout);
    }

    public <T> T result(PayloadType<T> returns) {
        return result(returns, TIMEOUT);
    }

    /**
     * Waits for the task to finish, and returns its result, or null if it has none. Throws the task's error if it has
     * failed, {@link PalmException.MessageFailed} if it has several results, and {@link PalmException.WaitTimeout} if
     * it has not finished in time. With a zero timeout it does not wait.
     */
    public <T> T result(PayloadType<T> returns, Duration timeout) {
        List<byte[]> results = awaitResults(timeout);
        if (results.size() > 1) {
            throw new PalmException.MessageFailed("task '" + id + "' has " + results.size() + " results: use results() to get them all", true);
        }
        return returns.decodeResult(results.isEmpty() ? null : results.get(0));
    }

    /** Like {@link #result(PayloadType, Duration)}, for a task that can have any number of results. */
    public <T> List<T> results(Class<T> returns, Duration timeout) {
        return results(PayloadType.of(returns), timeout);
    }

    public <T> List<T> results(PayloadType<T> returns, Duration timeout) {
        return awaitResults(timeout).stream().map(returns::decodeResult).toList();
    }

    /** Cancels the task, so that it does not start or its result is discarded. Returns false if it had already finished. */
    public boolean cancel() {
        if (info().finishedAt() != null) { // the gateway reports success for a task that was cancelled before
            return false;
        }
        Response response = request("POST", "/cancel", true);
        if (response.status() == CONFLICT) {
            return false;
        }
        response.check();
        return true;
    }

    /**
     * Resumes a failed or cancelled task at its failed stage. Throws {@link PalmException.BadRequest} for any other task, and
     * for one whose replay could repeat an effect. The message then has the reason, and the command that forces the replay.
     */
    public void replay() {
        replay(new ReplayOptions());
    }

    /** Like {@link #replay()}, with the switches that force a replay. */
    public void replay(ReplayOptions options) {
        logWarning(request("POST", "/replay" + options.query(), false).json());
    }

    @Override
    public String toString() {
        return "PalmTask[" + id + "]";
    }

    private List<byte[]> awaitResults(Duration timeout) {
        long startedAt = System.nanoTime();
        Supplier<Duration> left = () -> timeout.minusNanos(System.nanoTime() - startedAt);
        while (true) {
            JsonNode task = gateways.send("GET", () -> {
                long waitNanos = Math.max(0, Math.min(MAX_WAIT.toNanos(), TimeUnit.NANOSECONDS.convert(left.get())));
                return "tasks/" + escape(id) + "?wait=" + TaskOptions.seconds(Duration.ofNanos(waitNanos));
            }, Map.of(), new byte[0], left.get(), true).json();
            if (task.hasNonNull("error")) {
                throw GatewayHttp.errorOf(task.get("error"));
            } else if (task.hasNonNull("finished_at")) {
                return task.has("results") ? inlineResults(task.get("results")) : fetchResults(task.path("result_sizes"));
            } else if (left.get().isNegative() || left.get().isZero()) {
                throw new PalmException.WaitTimeout("task '" + id + "' has not finished: " + task.path("detail").asText(), false);
            }
        }
    }

    private static List<byte[]> inlineResults(JsonNode results) {
        List<byte[]> decoded = new ArrayList<>();
        results.forEach(result -> decoded.add(result.has("text")
            ? result.get("text").asText().getBytes(StandardCharsets.UTF_8)
            : Base64.getDecoder().decode(result.get("base64").asText())));
        return decoded;
    }

    /** Reads large results, which the gateway joins with newlines. */
    private List<byte[]> fetchResults(JsonNode sizes) {
        if (sizes.isMissingNode()) {
            throw new PalmException.BadRequest(Release.oldPeerRefusal("the gateway"), false);
        }
        byte[] joined = request("GET", "/result", true).check().body();
        if (sizes.size() == 1) {
            return List.of(joined);
        }
        List<byte[]> results = new ArrayList<>();
        int offset = 0;
        for (JsonNode size : sizes) {
            results.add(Arrays.copyOfRange(joined, offset, offset + size.asInt()));
            offset += size.asInt() + 1;
        }
        return results;
    }

    private static void logWarning(JsonNode accepted) {
        if (accepted.has("warning")) {
            System.getLogger(PalmTask.class.getName()).log(System.Logger.Level.WARNING, accepted.get("warning").asText());
        }
    }

    private JsonNode read() {
        return request("GET", "", true).json();
    }

    private Response request(String method, String suffix, boolean isIdempotent) {
        return gateways.send(method, () -> "tasks/" + escape(id) + suffix, Map.of(), new byte[0], TIMEOUT, isIdempotent);
    }

    private static String escape(String text) {
        return URLEncoder.encode(PayloadType.text(PayloadType.encode(text)), StandardCharsets.UTF_8).replace("+", "%20");
    }
}
