package io.palm;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.MissingNode;
import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;

/** Sends HTTP requests to one of several gateways, and fails over to the next if that one does not answer. */
final class GatewayHttp {
    /** How long a gateway has to answer. It exceeds the longest wait that a request asks for. */
    private static final Duration ATTEMPT_TIMEOUT = Duration.ofSeconds(30);
    /** How long an attempt may outlast the caller's timeout, because the gateway's own answer is more informative. */
    private static final Duration GRACE = Duration.ofSeconds(5);
    private static final long RETRY_DELAY_MS = 100;

    /** Created on first use, so that a client without tasks loads neither Jackson nor the HTTP client. */
    private static final class Shared {
        static final ObjectMapper MAPPER = new ObjectMapper();
        static final HttpClient CLIENT = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).connectTimeout(Duration.ofSeconds(5)).build();

        static JsonNode parse(byte[] body) {
            try {
                return MAPPER.readTree(body);
            } catch (IOException notJson) {
                return MissingNode.getInstance();
            }
        }
    }

    record Response(String url, int status, byte[] body) {
        /** Throws the error that the response reports, if any. */
        Response check() {
            if (status < 300) {
                return this;
            }
            JsonNode problem = Shared.parse(body);
            if (problem.has("error") && problem.has("definite")) {
                throw errorOf(problem);
            }
            String text = url + ": " + problem.path("detail").asText("this is not a gateway that has tasks") + " (HTTP " + status + ")";
            throw status == 401 || status == 403 ? new PalmException.AuthRefused(text, true) : new PalmException.BadRequest(text, status < 500);
        }

        JsonNode json() {
            JsonNode task = Shared.parse(check().body);
            if (!task.has("id")) {
                throw new PalmException.BadRequest(url + " is not a gateway: its response does not describe a task", false);
            }
            return task;
        }

        /** Returns whether the gateway is shutting down, or a proxy cannot reach it. */
        private boolean isUnavailable() {
            return 502 <= status && status <= 504 && List.of("", "JobCancelled", "ClientClosed").contains(Shared.parse(body).path("error").asText());
        }
    }

    private final List<String> urls;
    private final String token;
    private final Set<CompletableFuture<?>> pending = ConcurrentHashMap.newKeySet();
    /** The index of the gateway that answered last. */
    private volatile int preferred;
    private volatile boolean isClosed;

    GatewayHttp(List<String> urls, String token) {
        this.urls = urls;
        this.token = token;
    }

    /** Converts the problem details of an HTTP response or a failed task to the Error of protos/gateway.proto, and reads that. */
    static PalmException errorOf(JsonNode problem) {
        Writer handler = new Writer().number(8, problem.path("attempt").asInt());
        Map.of(1, "kind", 2, "text", 4, "place", 5, "server", 6, "function", 7, "instance")
            .forEach((field, key) -> handler.text(field, problem.path(key).asText()));
        Writer error = new Writer()
            .text(1, problem.path("error").asText())
            .text(2, problem.path("detail").asText())
            .flag(3, problem.path("definite").asBoolean())
            .message(4, handler)
            .text(5, problem.path("cause").asText());
        if (problem.has("retry_after")) {
            error.entry(6, Math.round(problem.get("retry_after").asDouble() * 1e6));
        }
        if (problem.has("details")) { // the status does not tell, because a HandlerFailed whose cause is Forbidden has 403
            error.number(7, problem.path("status").asInt());
        }
        if (problem.hasNonNull("details")) {
            error.text(8, problem.get("details").toString());
        }
        return PalmException.read(new Reader(error.data(), 0, error.size()));
    }

    /**
     * Sends a request, to each gateway at least once if necessary, and then until the timeout. A request that is not
     * idempotent is repeated only if it cannot have arrived.
     */
    Response send(String method, Supplier<String> path, Map<String, String> headers, byte[] body, Duration timeout, boolean isIdempotent) {
        long startedAt = System.nanoTime();
        for (int attempt = 0, first = preferred; ; attempt++) {
            if (isClosed) {
                throw new PalmException.ClientClosed("the client is closed: create a new one", attempt == 0);
            }
            int index = (first + attempt) % urls.size();
            String url = urls.get(index);
            Duration left = timeout.minusNanos(System.nanoTime() - startedAt);
            Duration limit = left.isNegative() ? GRACE : left.compareTo(ATTEMPT_TIMEOUT) < 0 ? left.plus(GRACE) : ATTEMPT_TIMEOUT;
            String problem;
            boolean mayHaveArrived = true;
            try {
                Response response = exchange(url, request(method, url, path.get(), headers, body), limit);
                if (!response.isUnavailable()) {
                    preferred = index;
                    return response;
                }
                problem = "HTTP " + response.status();
            } catch (ExecutionException | TimeoutException failed) {
                problem = String.valueOf(failed.getCause() == null ? failed : failed.getCause());
                mayHaveArrived = !(failed.getCause() instanceof ConnectException || failed.getCause() instanceof HttpConnectTimeoutException);
            }
            if (mayHaveArrived && !isIdempotent) {
                throw new PalmException.FateUnknown("the gateway was lost during the request, which may have taken effect: " + url + ": " + problem, false);
            } else if (attempt + 1 >= urls.size()) {
                if (timeout.compareTo(Duration.ofNanos(System.nanoTime() - startedAt)) <= 0) {
                    throw new PalmException.WaitTimeout("no gateway answers: " + url + ": " + problem, false);
                }
                pause();
            }
        }
    }

    /** Fails the requests in progress, and all later ones. */
    void close() {
        isClosed = true;
        pending.forEach(response -> response.cancel(true));
    }

    private HttpRequest request(String method, String url, String path, Map<String, String> headers, byte[] body) {
        try {
            HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(url.replaceFirst("^ws", "http").replaceFirst("/*$", "/") + path));
            headers.forEach(request::header);
            if (!token.isEmpty()) {
                request.setHeader("Authorization", "Bearer " + token);
            }
            return request.method(method, HttpRequest.BodyPublishers.ofByteArray(body)).build();
        } catch (IllegalArgumentException invalid) { // its message may quote the token
            throw new PalmException.BadRequest("cannot send a request to " + url + ": the URL, the token or a header of " + headers.keySet() + " is invalid", true);
        }
    }

    private Response exchange(String url, HttpRequest request, Duration limit) throws ExecutionException, TimeoutException {
        CompletableFuture<HttpResponse<byte[]>> future = Shared.CLIENT.sendAsync(request, HttpResponse.BodyHandlers.ofByteArray());
        pending.add(future);
        try {
            if (isClosed) {
                future.cancel(true);
            }
            HttpResponse<byte[]> response = future.get(limit.toNanos(), TimeUnit.NANOSECONDS);
            return new Response(url, response.statusCode(), response.body());
        } catch (CancellationException | ExecutionException failed) {
            if (isClosed) {
                throw new PalmException.ClientClosed("the client was closed", false);
            }
            throw failed;
        } catch (InterruptedException interrupted) {
            throw onInterrupt();
        } finally {
            future.cancel(true);
            pending.remove(future);
        }
    }

    private static void pause() {
        try {
            Thread.sleep(RETRY_DELAY_MS);
        } catch (InterruptedException interrupted) {
            throw onInterrupt();
        }
    }

    private static PalmException onInterrupt() {
        Thread.currentThread().interrupt();
        return new PalmException.WaitTimeout("the thread that waited for the gateway was interrupted", false);
    }
}
