import io.palm.PalmClient;
import io.palm.PalmJob;
import io.palm.Result;
import java.util.List;

/** Calls the Python server in examples/single/shout.py: {@code java -cp classes ShoutClient http://127.0.0.1:8080/}. */
public class ShoutClient {
    public static void main(String[] gateways) {
        try (PalmClient client = new PalmClient(gateways)) {
            System.out.println(client.call("shout.loud", "harbour", String.class));

            try (PalmJob job = client.job("shout.loud", List.of("two", "boats"))) {
                for (Result result : job) {
                    System.out.println(result.message() + " " + result.get(String.class));
                }
            }
        }
    }
}
