import io.palm.PalmClient;
import io.palm.PalmJob;
import io.palm.Result;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.stream.Stream;

/** Calls the Python server in examples/single/shout.py: {@code java -cp classes ShoutClient http://127.0.0.1:8080/}. */
public class ShoutClient {
    public static void main(String[] gateways) {
        try (PalmClient client = new PalmClient(gateways)) {
            System.out.println(text(client.call("shout.loud", bytes("harbour"))));

            List<byte[]> messages = Stream.of("two", "boats").map(ShoutClient::bytes).toList();
            try (PalmJob job = client.job("shout.loud", messages)) {
                for (Result result : job) {
                    System.out.println(result.message() + " " + text(result.get()));
                }
            }
        }
    }

    private static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private static String text(byte[] bytes) {
        return new String(bytes, StandardCharsets.UTF_8);
    }
}
