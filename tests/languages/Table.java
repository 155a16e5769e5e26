import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import io.palm.*;
import java.io.*;
import java.time.*;
import java.util.*;
import java.util.concurrent.CompletionException;
import java.util.function.Consumer;
import java.util.stream.Stream;

/** The Java server of test_behaviours.py, or with the URLs of gateways as arguments, its Java client. */
public class Table implements Lifecycle {
    private static final ThreadLocal<String> USER = new ThreadLocal<>();
    private static final ThreadLocal<String> INHERITED = new InheritableThreadLocal<>();
    private static final ThreadLocal<String> FROM_START = new ThreadLocal<>();
    private static final ThreadLocal<int[]> RESOURCE = ThreadLocal.withInitial(() -> new int[1]);

    @PalmFunction
    public String raises(String text) {
        throw new IllegalArgumentException(text);
    }

    @PalmFunction
    @SuppressWarnings("serial")
    public String unprintable(String text) {
        throw new RuntimeException() {
            @Override
            public String getMessage() {
                throw new IllegalStateException();
            }
        };
    }

    @PalmFunction
    public byte[] calls(String route) {
        return Palm.call(route, "", byte[].class, Duration.ofMillis(route.equals("back.hangs") ? 200 : 0));
    }

    @PalmFunction
    public String nests(String key) {
        try {
            return Palm.call("back.polls", key, String.class);
        } finally {
            Palm.call("back.notifies", key + " cleaned", String.class);
        }
    }

    @PalmFunction
    public String polls(String key) throws InterruptedException {
        Palm.call("back.notifies", key + " started", String.class);
        while (!Palm.isCancelled()) {
            Thread.sleep(20);
        }
        return "partial";
    }

    @PalmFunction(cancellable = true)
    public String agrees(String key) {
        try {
            return Palm.call("back.polls", key, String.class);
        } catch (PalmException.JobCancelled error) {
            return Palm.call("back.notifies", key + " " + error.getMessage().contains("made this call"), String.class);
        }
    }

    @PalmFunction(cancellable = false, threads = 2)
    public String protects(String key) {
        return Palm.call("back.notifies", key + " " + Palm.call("back.outlasts", key, String.class), String.class);
    }

    @PalmFunction(threads = 2)
    public String overlaps(String key) {
        return nests(key);
    }

    @PalmFunction(timeout = 0.05, retries = 1, backoff = 0.001, retryOn = Throwable.class, threads = 2)
    public String stalls(String text) {
        return Palm.call("back.hangs", text, String.class);
    }

    @PalmFunction
    public String enqueues(String gateway) {
        try (PalmClient client = new PalmClient(gateway)) {
            return client.enqueue("back.echo", "nested").id();
        }
    }

    @PalmFunction
    public byte[] wraps(String route) {
        try {
            return calls(route);
        } catch (PalmException error) {
            throw new IllegalArgumentException("outer", new IllegalStateException("inner", error));
        }
    }

    @PalmFunction
    public byte[] gathers(String route) {
        try {
            return calls(route);
        } catch (PalmException error) {
            throw new CompletionException(error);
        }
    }

    @PalmFunction
    public Stream<String> breaks(int size) {
        return Stream.of("a", "b".repeat(size), "c", "").map(result -> result.isEmpty() ? raises("no more") : result);
    }

    @PalmFunction
    public int number(int value) {
        return value;
    }

    @PalmFunction(retries = 1, backoff = 3600, retryOn = IOException.class)
    public int waits(int delayMs) {
        if (Message.current().tries() == 1) {
            throw new Retry("later", Duration.ofMillis(delayMs));
        }
        return Message.current().tries();
    }

    @PalmFunction(retries = 1, backoff = 0.01)
    public int resumes(int rows) {
        Integer checkpoint = Palm.progress(Integer.class);
        for (int row = 1; row <= rows; row++) {
            Palm.setProgress(checkpoint == null ? row : "ñ " + row);
        }
        if (Message.current().tries() == 1) {
            throw new Retry("later");
        }
        return checkpoint == null ? -1 : checkpoint;
    }

    @PalmFunction(retries = 1, backoff = 0.01)
    public long tallies(int rows) {
        Integer checkpoint = Palm.progress(Integer.class);
        long total = 0;
        for (int row = checkpoint == null ? 0 : checkpoint; row < rows; row++) {
            total = Palm.store().increment(Message.current().id());
            if (checkpoint == null && row == 5) {
                throw new Retry("later");
            }
            Palm.setProgress(row + 1);
        }
        return total;
    }

    @PalmFunction(retries = 1, backoff = 0.01, retryOn = IOException.class)
    public String insists(String text) {
        throw new Retry(text);
    }

    @PalmFunction
    public String unretried(String text) {
        throw new Retry(text, Duration.ZERO);
    }

    @PalmFunction(retries = 20, backoff = 0.005, maxBackoff = 0.005)
    public int capped(String text) {
        if (Message.current().tries() <= 20) {
            throw new IllegalArgumentException(text);
        }
        return Message.current().tries();
    }

    @PalmFunction(rate = "10/s")
    public String limited(String text) {
        return text;
    }

    @Override
    public void onStart() {
        FROM_START.set("start");
    }

    /** Describes its thread, and then changes everything that it has described. */
    @PalmFunction
    public List<String> litters(String text) {
        Thread thread = Thread.currentThread();
        String state = Arrays.asList(thread.isInterrupted(), thread.getName(), thread.getPriority(), thread.getContextClassLoader() != null,
            thread.getUncaughtExceptionHandler() instanceof ThreadGroup, USER.get(), INHERITED.get(), FROM_START.get()).toString();
        thread.interrupt();
        thread.setName(text);
        thread.setPriority(Thread.MIN_PRIORITY);
        thread.setContextClassLoader(null);
        thread.setUncaughtExceptionHandler(null);
        List.of(USER, INHERITED, FROM_START).forEach(variable -> variable.set(text));
        return List.of(state, Integer.toString(RESOURCE.get()[0]++));
    }

    @PalmFunction(threads = 1)
    public List<String> littersInPool(String text) {
        return litters(text);
    }

    private static Object perform(PalmClient client, String action, String name, JsonNode options) {
        String payload = options.path("payload").asText();
        Duration timeout = Duration.ofSeconds(options.path("timeout").asInt(60));
        return switch (action) {
            case "call" -> client.call(name, payload, String.class);
            case "abandon" -> {
                var call = client.callAsync(name, payload, String.class, new Options());
                client.call("back.awaits", payload + " started", String.class);
                yield call.cancel(true);
            }
            case "enqueue" -> client.enqueue(name, payload, taskOptions(options)).id();
            case "state" -> client.task(name).state().name().toLowerCase(Locale.ROOT);
            case "result" -> client.task(name).result(String.class, timeout);
            case "results" -> client.task(name).results(String.class, timeout);
            case "progress" -> client.task(name).progress(String.class);
            case "limit" -> client.task(name).limit();
            case "stage" -> client.task(name).stage();
            case "cancel" -> client.task(name).cancel();
            case "replay" -> {
                if (options.isEmpty()) {
                    client.task(name).replay();
                } else {
                    client.task(name).replay(new ReplayOptions().resume(options.path("resume").asBoolean(true)).safe(options.path("safe").asBoolean(true)));
                }
                yield null;
            }
            default -> {
                TaskInfo info = client.task(name).info();
                yield Arrays.asList(info.route(), info.priority(), info.key(), info.attempts(), info.dueAt() == null ? null : info.dueAt().getEpochSecond(),
                    info.expiresAt() == null ? null : Math.round(Duration.between(info.finishedAt(), info.expiresAt()).toMillis() / 1e3),
                    info.error() == null ? null : info.error().getClass().getSimpleName());
            }
        };
    }

    private static TaskOptions taskOptions(JsonNode given) {
        TaskOptions options = new TaskOptions();
        Map.<String, Consumer<JsonNode>>of(
            "id", value -> options.id(value.asText()),
            "delay", value -> options.delay(Duration.ofSeconds(value.asLong())),
            "at", value -> options.at(Instant.ofEpochSecond(value.asLong())),
            "expires", value -> options.expires(Duration.ofMillis((long) (value.asDouble() * 1000))),
            "key", value -> options.key(value.asText()),
            "after", value -> value.forEach(id -> options.after(id.asText())),
            "keep", value -> options.keep(Duration.ofSeconds(value.asLong())),
            "priority", value -> options.priority(value.asInt()),
            "trace", value -> options.trace(HexFormat.of().parseHex(value.asText())),
            "headers", value -> options.header("user", value.get("user").asText())
        ).forEach((name, set) -> Optional.ofNullable(given.get(name)).ifPresent(set));
        Optional.ofNullable(given.get("limit")).ifPresent(value -> options.limit(value.asInt()));
        Optional.ofNullable(given.get("key_rate")).ifPresent(value -> options.keyRate(value.asText()));
        Optional.ofNullable(given.get("ordered")).ifPresent(value -> options.ordered(value.asBoolean()));
        Optional.ofNullable(given.get("unique")).ifPresent(value -> options.unique(value.asText()));
        return options;
    }

    public static void main(String[] urls) throws IOException {
        if (urls.length == 0) {
            Palm.serve(Table::new);
            return;
        }
        ObjectMapper json = new ObjectMapper();
        try (PalmClient client = new PalmClient(urls)) {
            BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, "UTF-8"));
            for (String line; (line = lines.readLine()) != null; ) {
                JsonNode command = json.readTree(line);
                List<Object> outcome;
                try {
                    outcome = Arrays.asList(perform(client, command.get(0).asText(), command.get(1).asText(), command.get(2)));
                } catch (PalmException error) {
                    outcome = Arrays.asList(error.getClass().getSimpleName(), error.isDefinite(), error.cause().orElse(null),
                        error.retryAfter().map(time -> time.toMillis() / 1e3).orElse(null), error.getMessage());
                }
                System.out.write(json.writeValueAsBytes(outcome));
                System.out.println();
            }
        }
    }
}
