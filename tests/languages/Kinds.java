import io.palm.Output;
import io.palm.Palm;
import io.palm.PalmFunction;
import io.palm.PalmServer;
import io.palm.PalmServer.Join;
import io.palm.PalmServer.Kind;
import io.palm.PalmServer.Partial;
import io.palm.PalmStore;
import io.palm.Part;
import io.palm.PayloadType;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** A server of each special kind. The argument selects one, as in {@code java Kinds total}. */
public class Kinds {
    /** Splits a message into its characters. */
    @PalmServer(kind = Kind.SCATTER_GATHER, partial = Partial.SHOW, partDeadline = 5)
    public static class Parts {
        @PalmFunction
        public List<byte[]> scatter(byte[] message) {
            return text(message).chars().mapToObj(code -> bytes(Character.toString(code))).toList();
        }

        @PalmFunction(concurrency = 2)
        public byte[] letters(byte[] part) throws InterruptedException {
            if (part[0] == '!') {
                throw new IllegalArgumentException("no letter");
            }
            if (part[0] == '~') {
                Thread.sleep(60_000);
            }
            return Character.isLetter(part[0]) ? part : null;
        }

        @PalmFunction
        public byte[] gather(List<Part> results) {
            return bytes(results.stream().map(Parts::describe).collect(Collectors.joining()));
        }

        private static String describe(Part part) {
            if (part.failed() != null) {
                return "(" + part.failed().part() + " " + part.failed().kind() + ")";
            }
            return part.result() == null ? "-" : text(part.result());
        }
    }

    /** Sends each message to both branches. */
    @PalmServer(kind = Kind.SOURCE)
    public static class Fork {
        @PalmFunction(outputs = {"left", "right"})
        public List<Output> sides(byte[] message) {
            return List.of(new Output("left", message), new Output("right", message));
        }

        @PalmFunction
        public Stream<Output> breaks(byte[] message) {
            return Stream.of("right", "").map(branch -> {
                if (branch.isEmpty()) {
                    throw new IllegalArgumentException("no more");
                }
                return new Output(branch, message);
            });
        }
    }

    /** Joins the two branches. */
    @PalmServer(kind = Kind.SINK, join = Join.ZIP)
    public static class Meet {
        @PalmFunction
        public byte[] show(List<byte[]> parts) {
            return bytes(parts.stream().map(part -> part == null ? "-" : text(part)).collect(Collectors.joining("+")));
        }
    }

    /** Concatenates the messages that have the same first character. */
    @PalmServer(kind = Kind.REDUCE)
    public static class Total {
        @PalmFunction
        public byte[] key(byte[] payload) {
            if (text(payload).contains("!")) {
                throw new IllegalArgumentException("it cannot be added");
            }
            return bytes(text(payload).substring(0, 1));
        }

        @PalmFunction
        public byte[] add(byte[] one, byte[] other) {
            return bytes(text(one) + "|" + text(other));
        }
    }

    /** Keeps a running total in the store, and pauses at the number 5 until the key "resume" exists. */
    @PalmServer(kind = Kind.SINK, join = Join.ORDER)
    public static class Totals {
        @PalmFunction
        public int add(int number) {
            PalmStore store = Palm.store();
            int[] state = PayloadType.of(int[].class).decode(store.get("total").orElse(bytes("[0, 0]")));
            if (number == 5 && store.putIfAbsent("paused", bytes(String.valueOf(ProcessHandle.current().parent().get().pid())))) {
                Palm.mark("paused");
                while (store.get("resume").isEmpty()) {
                    Thread.onSpinWait();
                }
            }
            if (number > state[0]) {
                try {
                    store.put("total", PayloadType.encode(List.of(number, state[1] + number)));
                } catch (RuntimeException error) {
                    System.err.println(error); // the instance does not log the exception of a cancelled call
                    throw error;
                }
            }
            return number;
        }
    }

    /** Sets every option, even those that conflict. */
    @PalmServer(
            name = "options",
            kind = Kind.SINK,
            partial = Partial.SKIP,
            partDeadline = 0.5,
            join = Join.ORDER,
            consume = true,
            every = 7,
            maxPayloadBytes = 1000)
    public static class AllOptions {
        @PalmFunction(
                retries = 2,
                backoff = 0.25,
                timeout = 1.5,
                atMostOnce = true,
                concurrency = 3,
                batch = 4,
                callers = {"billing"},
                outputs = {"left", "right"})
        public List<?> all(List<byte[]> messages) {
            return messages;
        }
    }

    private static String text(byte[] value) {
        return new String(value, StandardCharsets.UTF_8);
    }

    private static byte[] bytes(String value) {
        return value.getBytes(StandardCharsets.UTF_8);
    }

    public static void main(String[] arguments) {
        Supplier<?> factory = switch (arguments[0]) {
            case "parts" -> Parts::new;
            case "fork" -> Fork::new;
            case "meet" -> Meet::new;
            case "options" -> AllOptions::new;
            case "totals" -> Totals::new;
            default -> Total::new;
        };
        Palm.serve(factory);
    }
}
