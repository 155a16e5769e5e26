package io.palm;

import java.time.Duration;
import java.util.List;
import java.util.Map;

/** Prints how a released client reports an application error with each status that the gateway also uses. */
public class Statuses {
    public static void main(String[] urls) {
        try (PalmClient client = new PalmClient(urls)) {
            GatewayHttp http = new GatewayHttp(List.of(urls), "");
            for (int status : List.of(401, 403, 404, 409)) {
                Map<String, Integer> request = Map.of("status", status, "details", 1);
                PalmTask task = client.enqueue("blog.get", request);
                report(() -> client.call("blog.get", request, String.class));
                report(() -> task.result(String.class));
                // Only this response has the status itself. The client requests it for a large result.
                report(() -> http.send("GET", () -> "tasks/" + task.id() + "/result", Map.of(), new byte[0], Duration.ofMinutes(1), true).check());
                System.out.println("cancelled: " + task.cancel());
            }
        }
    }

    private static void report(Runnable call) {
        try {
            call.run();
        } catch (PalmException.HandlerFailed error) {
            System.out.println("HandlerFailed " + error.kind() + " " + error.isDefinite());
        }
    }
}
