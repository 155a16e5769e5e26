import io.palm.Options;
import io.palm.PalmClient;
import io.palm.PalmException;
import io.palm.PalmJob;
import io.palm.PayloadType;
import io.palm.Result;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Runs clients for test_clients.py, so that all its tests share one JVM. It prints a port and listens there.
 *
 * <p>Each connection gets its own client. The first line holds the tab-separated URLS, TOKEN, MODE, ROUTE and options,
 * and each further line is a payload. The reply has a line for each result or error, preceded by its message's index.
 */
public class Caller {
    private final PrintStream output;
    private final Options options = new Options();
    private long limit = Long.MAX_VALUE;
    private boolean cancelsAfterFirstResult;

    private Caller(PrintStream output) {
        this.output = output;
    }

    public static void main(String[] arguments) throws IOException {
        try (ServerSocket listener = new ServerSocket(0, 0, InetAddress.getLoopbackAddress())) {
            System.out.println(listener.getLocalPort());
            while (true) {
                Socket socket = listener.accept();
                new Thread(() -> serve(socket)).start();
            }
        }
    }

    private static void serve(Socket socket) {
        try (socket) {
            BufferedReader lines = new BufferedReader(new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8));
            new Caller(new PrintStream(socket.getOutputStream(), true, StandardCharsets.UTF_8))
                .run(List.of(lines.readLine().split("\t")), lines.lines().iterator());
        } catch (IOException | InterruptedException | GeneralSecurityException error) {
            error.printStackTrace();
        }
    }

    private void run(List<String> command, Iterator<String> payloads) throws IOException, InterruptedException, GeneralSecurityException {
        for (String option : command.subList(4, command.size())) {
            String[] fields = option.split("=", -1);
            switch (fields[0]) {
                case "ordered" -> options.ordered();
                case "once" -> options.atMostOnce();
                case "timeout" -> options.timeout(Duration.ofMillis(Long.parseLong(fields[1])));
                case "header" -> options.header(fields[1], fields[2]);
                case "affinity" -> options.affinity(fields[1]);
                case "limit" -> limit = Long.parseLong(fields[1]);
                case "cancel" -> cancelsAfterFirstResult = true;
                case "trust" -> trust(Path.of(fields[1]));
                default -> throw new IllegalArgumentException(option);
            }
        }
        try (PalmClient client = new PalmClient(command.get(1), List.of(command.get(0).split(",")))) {
            switch (command.get(2)) {
                case "job" -> job(client, command.get(3), payloads);
                case "calls" -> calls(client, command.get(3), payloads);
                default -> payloads.forEachRemaining(payload -> stream(client, command.get(3), payload));
            }
        }
    }

    private void job(PalmClient client, String route, Iterator<String> payloads) {
        try (PalmJob job = client.job(route, payloads, options)) {
            try {
                for (Result result : job) {
                    print(result.message(), result.error() == null ? result.get(String.class) : result.error());
                }
            } catch (PalmException | UncheckedIOException error) {
                print(-1, error);
            }
            output.println(job.ledger());
        } catch (PalmException.BadRequest refused) {
            print(-1, refused);
        }
    }

    /** Starts all calls before it waits for the first. */
    private void calls(PalmClient client, String route, Iterator<String> payloads) throws InterruptedException {
        List<CompletableFuture<String>> calls = new ArrayList<>();
        payloads.forEachRemaining(payload -> calls.add(client.callAsync(route, payload, PayloadType.of(String.class), options)));
        for (int i = 0; i < calls.size(); i++) {
            try {
                print(i, calls.get(i).get());
            } catch (ExecutionException failed) {
                print(i, failed.getCause());
            }
        }
    }

    @SuppressWarnings("try") // closing a stream is how it is cancelled
    private void stream(PalmClient client, String route, String payload) {
        try (Stream<String> results = client.stream(route, payload, String.class, options)) {
            results.limit(limit).forEachOrdered(result -> {
                print(0, result);
                if (cancelsAfterFirstResult) {
                    results.close();
                }
            });
        } catch (PalmException error) {
            print(-1, error);
        }
    }

    private void print(long index, Object value) {
        output.println(index + " " + (value instanceof Throwable error ? error.getClass().getSimpleName() + ": " + error.getMessage() : value));
    }

    private static void trust(Path certificate) throws IOException, GeneralSecurityException {
        KeyStore trusted = KeyStore.getInstance(KeyStore.getDefaultType());
        trusted.load(null, null);
        try (InputStream input = Files.newInputStream(certificate)) {
            trusted.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(input));
        }
        TrustManagerFactory managers = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        managers.init(trusted);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(null, managers.getTrustManagers(), null);
        SSLContext.setDefault(context);
    }
}
