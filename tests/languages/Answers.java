import io.palm.Message;
import io.palm.Palm;
import io.palm.PalmClient;
import io.palm.PalmException;
import io.palm.PalmException.ApplicationError;
import io.palm.PalmFunction;
import io.palm.PalmTask;
import io.palm.PayloadType;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** A server that throws and catches application errors. With a URL, a route and a payload, it is a client that prints them. */
@SuppressWarnings("serial") // never serialized
public class Answers {
    static class NoSuchPosting extends ApplicationError {
        NoSuchPosting(String text, int status, Object details) {
            super(text, status, details);
        }
    }

    static class NoSuchDraft extends NoSuchPosting {
        NoSuchDraft(String text, int status, Object details) {
            super(text, status, details);
        }
    }

    static class WaitTimeout extends ApplicationError {
        WaitTimeout() {
            super("no", 403);
        }
    }

    public record Query(int status, Optional<Object> details) {}

    @PalmFunction
    public String get(Query query) {
        throw new NoSuchDraft("no such article", query.status(), query.details().orElse(null));
    }

    @PalmFunction
    public String plain(String request) {
        throw new ApplicationError("sold out");
    }

    @PalmFunction
    public String namesake(String request) {
        throw new WaitTimeout();
    }

    @PalmFunction
    public String unwritable(String request) {
        throw new ApplicationError("no", 400, new Object());
    }

    @PalmFunction
    public String carried(String request) {
        return CompletableFuture.<String>failedFuture(new NoSuchPosting("no", 404, null) {}).join();
    }

    @PalmFunction
    public String wrapped(String request) {
        throw new IllegalStateException("bug", new NoSuchPosting("no", 404, null));
    }

    @PalmFunction(batch = 4, retries = 1)
    public List<String> refuses(List<String> requests) {
        if (requests.contains("")) {
            throw new NoSuchPosting("" + requests.size(), 404, null);
        }
        return requests;
    }

    @PalmFunction(retries = 2, backoff = 0.001)
    public String byDefault(String request) {
        throw new NoSuchDraft("" + Message.current().tries(), 404, null);
    }

    @PalmFunction(retries = 2, backoff = 0.001, retryOn = NoSuchPosting.class)
    public String listed(String request) {
        return byDefault(request);
    }

    @PalmFunction(retries = 2, backoff = 0.001, retryOn = {WaitTimeout.class, PalmException.class})
    public String unlisted(String request) {
        return byDefault(request);
    }

    @PalmFunction
    public String relay(String request) {
        return Palm.call("blog.get", request, String.class);
    }

    @PalmFunction
    public String catches(String request) {
        return describe(() -> relay(request));
    }

    @PalmFunction
    public String passOn(String request) {
        try {
            return relay(request);
        } catch (ApplicationError error) {
            throw (ApplicationError) new ApplicationError(error.getMessage(), error.status(), error.details()).initCause(error);
        }
    }

    @PalmFunction(batch = 4)
    public List<?> batched(List<String> payloads) {
        return payloads.stream().map(one -> one.isEmpty() ? new NoSuchPosting("no", 404, null) : one).toList();
    }

    private static String describe(Runnable call) {
        List<Object> fields = List.of();
        try {
            call.run();
        } catch (ApplicationError error) {
            fields = Arrays.asList(error.kind(), error.getMessage(), error.status(), error.details());
        } catch (PalmException.HandlerFailed error) {
            fields = List.of(error.kind());
        }
        return new String(PayloadType.encode(fields), StandardCharsets.UTF_8);
    }

    public static void main(String[] arguments) {
        if (arguments.length == 0) {
            Palm.serve(Answers::new);
            return;
        }
        String route = arguments[1];
        byte[] payload = PayloadType.encode(arguments[2]);
        try (PalmClient client = new PalmClient(arguments[0])) {
            PalmTask task = client.enqueue(route, payload);
            List<Runnable> calls = List.of(
                () -> client.call(route, payload),
                () -> client.stream(route, payload, String.class).forEach(System.out::println),
                () -> client.job(route, List.of(payload)).forEach(result -> result.get()),
                () -> task.result(String.class),
                () -> { throw task.info().error(); });
            calls.forEach(call -> System.out.writeBytes(PayloadType.encode(describe(call) + "\n")));
        }
    }
}
