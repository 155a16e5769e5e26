import io.palm.Palm;
import io.palm.PalmClient;
import io.palm.PalmFunction;
import io.palm.PalmJob;
import io.palm.Result;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.Collections;

/** The Java server ({@code java Bench}) and client ({@code java Bench GATEWAY ROUTE BYTES}) of the benchmarks. */
public class Bench {
    @PalmFunction
    public byte[] echo(byte[] message) {
        return message;
    }

    public static void main(String[] arguments) throws IOException {
        if (arguments.length == 0) {
            Palm.serve(Bench::new);
            return;
        }
        byte[] payload = new byte[Integer.parseInt(arguments[2])];
        BufferedReader rounds = new BufferedReader(new InputStreamReader(System.in));
        try (PalmClient client = new PalmClient(arguments[0])) {
            for (String messages; (messages = rounds.readLine()) != null; ) {
                System.out.println(stream(client, arguments[1], payload, Integer.parseInt(messages)));
            }
        }
    }

    /** Returns the messages per second. */
    private static double stream(PalmClient client, String route, byte[] payload, int messages) {
        long begin = System.nanoTime();
        int count = 0;
        try (PalmJob job = client.job(route, Collections.nCopies(messages, payload))) {
            for (Result result : job) {
                count += result.get().length / payload.length;
            }
        }
        if (count != messages) {
            throw new IllegalStateException(count + " results of " + messages);
        }
        return messages * 1e9 / (System.nanoTime() - begin);
    }
}
