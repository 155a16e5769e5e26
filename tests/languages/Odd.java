import io.palm.Change;
import io.palm.Lifecycle;
import io.palm.Message;
import io.palm.Palm;
import io.palm.PalmException;
import io.palm.PalmFunction;
import io.palm.PalmStore;
import io.palm.PayloadType;
import io.palm.Version;
import io.palm.Watch;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** The server of test_servers.py. Its functions fail in various ways, inspect their messages and use the store. */
public class Odd implements AutoCloseable, Lifecycle {
    private int calls;
    private boolean started;
    private final AtomicInteger arrivals = new AtomicInteger();

    @PalmFunction
    public byte[] echo(byte[] message) {
        return message;
    }

    @PalmFunction
    public byte[] number(byte[] message) {
        return Long.toString(Message.current().sequence()).getBytes(StandardCharsets.UTF_8);
    }

    @PalmFunction
    public List<byte[]> words(byte[] message) {
        return Pattern.compile("\\s+")
            .splitAsStream(new String(message, StandardCharsets.UTF_8))
            .filter(word -> !word.isEmpty())
            .map(word -> word.getBytes(StandardCharsets.UTF_8))
            .toList();
    }

    /** Returns what the function can see of its message and process. */
    @PalmFunction
    public byte[] knows(byte[] message) {
        Message current = Message.current();
        String begun = started ? "True" : "False";
        return "(%d, %s, %d, '%s', '%s', %s)"
            .formatted(current.stage(), current.part(), current.tries(), current.session(), Palm.db().getFileName(), begun)
            .getBytes(StandardCharsets.UTF_8);
    }

    /** Gives each message of the batch its own outcome: several results, an error or none. */
    @PalmFunction(batch = 8)
    public List<?> many(List<byte[]> messages) {
        List<Object> results = new ArrayList<>();
        for (byte[] message : messages) {
            results.add(switch (text(message)) {
                case "twice" -> List.of(new byte[] {'1'}, new byte[] {'2'});
                case "fails" -> new IllegalArgumentException("not many");
                case "none" -> null;
                default -> Long.toString(Message.all().stream().distinct().count()).getBytes(StandardCharsets.UTF_8);
            });
        }
        return results;
    }

    @PalmFunction
    public byte[] says(byte[] message) {
        Palm.log(System.Logger.Level.WARNING, "it says " + text(message));
        Palm.mark("said");
        return message;
    }

    @PalmFunction(name = "throws")
    public byte[] raise(byte[] message) {
        throw new IllegalArgumentException("no such word: " + new String(message, StandardCharsets.UTF_8));
    }

    @PalmFunction(retries = 2, backoff = 0.01)
    public byte[] shaky(byte[] message) {
        if (++calls % 3 != 0) {
            throw new IllegalStateException("try " + calls);
        }
        return message;
    }

    @PalmFunction
    public byte[] poison(byte[] message) {
        if (new String(message, StandardCharsets.UTF_8).equals("die")) {
            Runtime.getRuntime().halt(7);
        }
        return message;
    }

    @PalmFunction(timeout = 0.5)
    public byte[] sleepy(byte[] message) throws InterruptedException {
        Thread.sleep(Long.parseLong(new String(message, StandardCharsets.UTF_8)));
        return message;
    }

    @PalmFunction(concurrency = 2)
    public byte[] busy(byte[] message) throws InterruptedException {
        long millis = Long.parseLong(text(message));
        if (millis > 60_000) {
            Palm.log(System.Logger.Level.INFO, "busy for long");
        }
        Thread.sleep(millis);
        return message;
    }

    @PalmFunction
    public byte[] asks(byte[] message) {
        List<Object> results = new ArrayList<>();
        results.add(text(Palm.call("other.echo", message)));
        try {
            Palm.call("odd.throws", message);
        } catch (PalmException.HandlerFailed error) {
            results.add(error.getClass().getSimpleName());
        }
        PalmStore store = Palm.store();
        store.set(message, "a");
        results.addAll(List.of(text(store.get("a").get()), store.append(new byte[] {'!'}, "a"), String.join(",", store.list("a"))));
        PalmStore own = store.session("mine");
        String key = own.set(new byte[] {'x'});
        results.addAll(List.of(text(own.get(key).get()), own.drop(), own.get(key).isPresent() ? "Some" : "None"));
        results.add(store.delete("a") ? 1 : 0);
        return results.stream().map(Object::toString).collect(Collectors.joining(" ")).getBytes(StandardCharsets.UTF_8);
    }

    @PalmFunction
    public byte[] watches(byte[] message) {
        PalmStore own = Palm.store().session("watched");
        Version before = own.now();
        own.set(message, "a");
        own.append(new byte[] {'!'}, "a");
        own.set(new byte[0], "b");
        own.delete("a");
        own.drop();
        Watch changes = own.watch("", before, Duration.ofMillis(100));
        List<String> results = new ArrayList<>();
        for (int i = 0; i < 5; i++) {
            Change one = changes.next();
            results.add(one.kind().name().toLowerCase() + " " + one.key() + "=" + text(one.value()));
        }
        try {
            changes.next();
        } catch (PalmException.WaitTimeout none) {
            results.add(changes.version().equals(own.now()) ? "True" : "False");
            results.add(own.watch("a", before, Duration.ZERO).next().key());
        }
        return String.join(", ", results).getBytes(StandardCharsets.UTF_8);
    }

    @PalmFunction
    public Iterable<List<Object>> atomic(String key) {
        PalmStore store = Palm.store();
        byte[] empty = {};
        byte[] other = {'x'};
        return List.of(List.of(
            store.putIfAbsent(key, empty), store.putIfAbsent(key, other), store.compareAndSet(key, null, other),
            store.compareAndSet(key, other, other), store.compareAndSet(key, empty, other),
            store.increment(key + "/n"), store.increment(key + "/n", -5)));
    }

    @PalmFunction
    public void expires(byte[] value) {
        Duration ttl = Duration.ofMillis(20);
        PalmStore store = Palm.store();
        store.put("ttl/put", value, ttl);
        store.putIfAbsent("ttl/absent", value, ttl);
        store.increment("ttl/counter", 1, ttl);
        store.session("ttl-session", ttl).put("key", value);
    }

    @PalmFunction(retries = 1, backoff = 0.01)
    public long counts(String key) {
        Palm.store().increment(key);
        long total = Palm.store().increment(key);
        if (Message.current().tries() == 1) {
            throw new IllegalStateException("failed after counting");
        }
        return total;
    }

    @PalmFunction
    public Map<String, Object> identity(byte[] payload) {
        Message message = Message.current();
        return new TreeMap<>(Map.of("id", message.id(), "caller", message.caller(), "headers", message.headers()));
    }

    @PalmFunction(batch = 8)
    public List<byte[]> relays(List<byte[]> payloads) {
        byte[] seen = Palm.call("other.identity", "", PayloadType.of(byte[].class), Duration.ZERO, Map.of("hop", "2"));
        return payloads.stream().map(payload -> seen).toList();
    }

    /** Produces its second result only when the key is written, and throws instead if the value is "fail". */
    @PalmFunction
    public Stream<String> tokens(String key) {
        Watch changes = Palm.store().watch(key);
        return Stream.of("first", "second").peek(token -> {
            if (token.equals("second") && text(changes.next().value()).equals("fail")) {
                throw new AssertionError("no second token");
            }
        });
    }

    /** Produces a result at once and after each write to "tick". Writes the given key when it is closed. */
    @PalmFunction
    public Stream<String> endless(String key) {
        Watch ticks = Palm.store().watch("tick");
        return Stream.iterate("tick", previous -> ticks.next().key()).onClose(() -> Palm.store().put(key, new byte[0]));
    }

    @PalmFunction
    public Stream<String> floods(byte[] payload) {
        return Stream.generate(() -> "x");
    }

    /** Returns only when four calls have started in this process. */
    @PalmFunction(threads = 4)
    public List<Long> meets(byte[] payload) {
        long arrival = arrivals.incrementAndGet();
        while (arrivals.get() < 4) {
            Palm.store().now();
        }
        return List.of(arrival, Message.current().sequence(), Palm.store().increment("met"));
    }

    @PalmFunction(threads = 4)
    public synchronized long locked(byte[] payload) {
        return Palm.store().increment("locked");
    }

    /** Sleeps for a number of milliseconds, and returns the process id. */
    @PalmFunction(threads = 2, timeout = 1)
    public long naps(int millis) {
        try {
            Thread.sleep(millis);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
            Palm.log(System.Logger.Level.INFO, "nap interrupted");
        }
        return ProcessHandle.current().pid();
    }

    private static String text(byte[] value) {
        return new String(value, StandardCharsets.UTF_8);
    }

    @PalmFunction(atMostOnce = true)
    public byte[] once(byte[] message) {
        return poison(message);
    }

    @Override
    public void onStart() {
        started = true;
    }

    @Override
    public void onTerm(long term) {
        Palm.store().set(new byte[] {(byte) (term > 0 ? '1' : '0')}, "led");
    }

    @Override
    public void close() {
        System.err.println("odd is closed");
    }

    public static void main(String[] arguments) {
        Palm.serve(Odd::new);
    }
}
