package io.palm.junit;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStreamWriter;
import java.io.UncheckedIOException;
import java.io.Writer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.extension.ExtensionContext.Store.CloseableResource;

/** The {@code palm simulate -} process, which all tests share. JUnit closes it through one interface or the other, depending on its version. */
@SuppressWarnings("try") // it is not used in a try statement
final class Simulator implements CloseableResource, AutoCloseable {
    private final ProgramHost host = new ProgramHost();
    private final Process process;
    private final Writer requests;
    private final BufferedReader responses;

    Simulator() {
        String command = System.getProperty("palm.command", "palm");
        ProcessBuilder palm = new ProcessBuilder(command, "simulate", "-").redirectError(ProcessBuilder.Redirect.INHERIT);
        palm.environment().put("CLASSPATH", System.getProperty("java.class.path")); // for the servers in scenario files
        palm.environment().put("PALM_PROGRAM_HOST", host.path.toString());
        try {
            process = palm.start();
        } catch (IOException error) {
            throw new UncheckedIOException(
                "cannot start '" + command + "': install PALM, or give the path of its command with -Dpalm.command=venv/bin/palm", error);
        }
        requests = new OutputStreamWriter(process.getOutputStream(), StandardCharsets.UTF_8);
        responses = new BufferedReader(new InputStreamReader(process.getInputStream(), StandardCharsets.UTF_8));
    }

    /** A run and its verdict. */
    record Answer(Run run, String verdict) {}

    synchronized Answer run(long seed, Path scenario) {
        String trace = "";
        String verdict = "";
        String rejection = null;
        List<String> history = new ArrayList<>();
        Map<String, List<byte[]>> results = new HashMap<>();
        try {
            requests.write(seed + "\t" + scenario + "\n");
            requests.flush();
            while (true) {
                String line = responses.readLine();
                if (line == null) {
                    throw new IllegalStateException("the simulator has exited; see its standard error");
                }
                String[] values = line.split("\t", -1);
                switch (values[0]) {
                    case "refused" -> rejection = values[1];
                    case "verdict" -> verdict = values[1];
                    case "trace" -> trace = values[1];
                    case "told" -> history.add(values[1]);
                    case "failed" -> history.add("Message " + values[2] + " of " + values[1] + " failed: " + values[3]);
                    case "result" ->
                        results.computeIfAbsent(values[1], job -> new ArrayList<>()).add(Base64.getDecoder().decode(values[3]));
                    case "over" -> {
                        if (rejection != null) {
                            throw new IllegalArgumentException(rejection);
                        }
                        return new Answer(new Run(trace, history, results), verdict);
                    }
                    default -> { } // added by a later release
                }
            }
        } catch (IOException error) {
            throw new UncheckedIOException("the simulator has exited; see its standard error", error);
        }
    }

    @Override
    public void close() throws IOException, InterruptedException {
        requests.close(); // the simulator exits at end of input
        process.waitFor();
        host.close();
    }
}
