import io.palm.*;
import java.math.BigDecimal;
import java.time.Instant;
import java.time.LocalDate;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/** The servers and the client of test_typed.py. The first argument selects one. */
public class Typed {
    enum Size { SMALL, LARGE }

    record Order(String item, List<Double> prices, Map<String, Long> stock, Optional<Order> next) {}

    record Scalars(Size size, UUID id, LocalDate day, Instant at, BigDecimal amount, byte[] raw, Set<Short> tags, Map<Integer, int[]> rows) {}

    interface Greeter {
        @PalmFunction
        String greet(String name);
    }

    abstract static class Base<T> {
        @PalmFunction
        public List<Integer> inherited(List<Integer> numbers) {
            return numbers.stream().map(one -> one + 1).toList();
        }

        @PalmFunction
        public abstract T generic(T value);
    }

    public static class Shop extends Base<String> implements Greeter {
        @Override
        public String greet(String name) {
            return "hello " + name;
        }

        @Override
        @PalmFunction
        public String generic(String value) {
            return value + "!";
        }

        @PalmFunction
        byte[] hidden(byte[] payload) {
            return payload;
        }

        @PalmFunction
        public String upper(String text) {
            return text.toUpperCase(Locale.ROOT);
        }

        @PalmFunction
        public Optional<String> nonEmpty(Optional<String> text) {
            return text.filter(one -> !one.isEmpty());
        }

        @PalmFunction(retries = 2)
        public Order order(Order order) {
            return order;
        }

        @PalmFunction
        public Scalars scalars(Scalars scalars) {
            return scalars;
        }

        @PalmFunction
        public Map<String, Object> anything(Map<String, Object> fields) {
            return fields;
        }

        @PalmFunction
        public List<String> split(String line) {
            return List.of(line.split(" "));
        }

        @PalmFunction
        public Stream<Integer> count(int end) {
            return Stream.iterate(0, i -> i < end, i -> i + 1);
        }

        @PalmFunction
        public double inverse(double number) {
            return 1 / number;
        }

        @PalmFunction(batch = 8)
        public List<List<Long>> numbered(List<Long> numbers) {
            Iterator<Message> messages = Message.all().iterator();
            return numbers.stream().map(one -> List.of(one, messages.next().sequence())).toList();
        }

        @PalmFunction
        public int add(@Param("a") int a, @Param(value = "b", orElse = "10") int b) {
            return a + b;
        }

        @PalmFunction
        public String ping() {
            return "pong";
        }

        @PalmFunction
        public String save(String value) {
            Palm.store().put("key", value.getBytes());
            return new String(Palm.store().get("key").orElseThrow()) + Palm.call("shop.add", Map.of("a", 2, "b", 3), int.class);
        }
    }

    @PalmServer(kind = PalmServer.Kind.REDUCE)
    public static class Concat {
        @PalmFunction
        public String key(List<Integer> numbers) {
            return "";
        }

        @PalmFunction
        public List<Integer> merge(List<Integer> one, List<Integer> other) {
            return Stream.concat(one.stream(), other.stream()).sorted().toList();
        }
    }

    @PalmServer(kind = PalmServer.Kind.SCATTER_GATHER)
    public static class Squares {
        @PalmFunction
        public List<Integer> scatter(List<Integer> numbers) {
            return numbers;
        }

        @PalmFunction
        public int square(int number) {
            return number * number;
        }

        @PalmFunction
        public List<Integer> gather(List<Integer> squares) {
            return squares;
        }
    }

    @PalmServer(kind = PalmServer.Kind.SOURCE)
    public static class Fork {
        @PalmFunction
        public List<Output> sides(int number) {
            return List.of(Output.of("left", List.of(number)), Output.of("right", List.of(-number)));
        }
    }

    @PalmServer(kind = PalmServer.Kind.SINK, join = PalmServer.Join.ZIP)
    public static class Meet {
        @PalmFunction
        public List<List<Integer>> both(List<List<Integer>> parts) {
            return parts;
        }
    }

    /** Only methods that are not public have problems. */
    public static class PartlyServable {
        @PalmFunction
        public void fine(byte[] payload) {}

        @PalmFunction
        private void secret(byte[] payload) {}

        @PalmFunction
        void thread(List<Thread> payload) {}

        @PalmFunction
        protected void unnamed(int a, int b) {}
    }

    public static class Unservable {
        @PalmFunction
        private void secret(byte[] payload) {}

        @PalmFunction
        public void twice(byte[] payload) {}

        @PalmFunction
        public void twice(String payload) {}

        @PalmFunction
        public void thread(List<Thread> payload) {}

        @PalmFunction
        public CompletableFuture<String> later(String payload) {
            return null;
        }

        @PalmFunction
        public void unnamed(int a, int b) {}

        @PalmFunction
        public void preset(@Param(value = "a", orElse = "true") int a) {}

        @PalmFunction(batch = 2)
        public void batched(byte[] payload) {}

        @PalmFunction(threads = 2, concurrency = 2)
        public void both(byte[] payload) {}
    }

    private static void callShop(String url) {
        try (PalmClient client = new PalmClient(url)) {
            System.out.println(client.call("shop.upper", "tar", String.class));
            System.out.println(client.callAsync("shop.add", Map.of("a", 2, "b", 3), int.class).join());
            System.out.println(client.call("shop.split", "two boats", new PayloadType<List<String>>() {}).get(1));
            Order order = new Order("tar", List.of(1.5), Map.of(), Optional.empty());
            for (Result result : client.job("shop.order", List.of(order), new Options().ordered())) {
                System.out.println(result.get(Order.class).prices().get(0));
            }
            try {
                client.call("shop.upper", "tar", int.class);
            } catch (PalmException.MessageFailed error) {
                System.out.println("MessageFailed");
            }
        }
    }

    public static void main(String[] arguments) {
        switch (arguments[0]) {
            case "shop" -> Palm.serve(Shop::new);
            case "concat" -> Palm.serve(Concat::new);
            case "squares" -> Palm.serve(Squares::new);
            case "fork" -> Palm.serve(Fork::new);
            case "meet" -> Palm.serve(Meet::new);
            case "partly" -> Palm.serve(PartlyServable::new);
            case "unservable" -> Palm.serve(Unservable::new);
            default -> callShop(arguments[0]);
        }
    }
}
