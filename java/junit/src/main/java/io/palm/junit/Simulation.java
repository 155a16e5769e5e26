package io.palm.junit;

import io.palm.Palm;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.opentest4j.AssertionFailedError;

/** The simulated cluster of a {@link Simulated} test. Each method call starts a new run from the beginning. */
public final class Simulation {
    static final String JOB = "main";

    private final Simulated settings;
    private final long seed;
    private final Simulator simulator;
    private final Path folder;
    private final String name;
    /** The most recent run, kept for the failure message. */
    private Path scenario;
    private Run run;

    Simulation(Simulated settings, long seed, Simulator simulator, String name) {
        this.settings = settings;
        this.seed = seed;
        this.simulator = simulator;
        this.name = name;
        // Use Maven's or Gradle's output directory.
        this.folder = Stream.of("target", "build").map(Path::of).filter(Files::isDirectory).findFirst()
            .orElse(Path.of(System.getProperty("java.io.tmpdir"))).resolve("palm").toAbsolutePath();
    }

    /**
     * Sends the payloads to a function, such as {@code "words.count"}, while the faults are injected. Fails the test
     * unless each message is delivered exactly once and each fault has an effect.
     */
    public Run job(String function, Iterable<byte[]> payloads) {
        if (settings.server() == Object.class) {
            throw new IllegalArgumentException("job() needs a server class: set one, as in @Simulated(server = Words.class)");
        }
        Path file = folder.resolve(name + ".yaml");
        StringBuilder python = new StringBuilder("def payloads(random):\n    return [\n");
        int count = 0;
        for (byte[] payload : payloads) {
            python.append("        b\"").append(literal(payload)).append("\",\n");
            count++;
        }
        try {
            Files.createDirectories(folder);
            Files.writeString(folder.resolve(name + ".py"), python.append("    ]\n"));
            Files.writeString(file, scenarioText(function, count));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        return run(file);
    }

    /** Runs the test's scenario file. Fails the test unless all its checks hold. */
    public Run run() {
        if (settings.scenario().isEmpty()) {
            throw new IllegalArgumentException("run() needs a scenario file: set one, as in @Simulated(scenario = \"dies.yaml\")");
        }
        return run(Path.of(settings.scenario()).toAbsolutePath());
    }

    private Run run(Path file) {
        scenario = file;
        run = null;
        Simulator.Answer answer = simulator.run(seed, file);
        run = answer.run();
        if (!answer.verdict().equals("holds")) {
            throw new AssertionFailedError("the simulated run is " + answer.verdict());
        }
        return run;
    }

    private String scenarioText(String function, int count) {
        Class<?> server = settings.server();
        List<String> hosts = IntStream.range(0, settings.instances()).mapToObj(number -> "host-" + number).toList();
        String paths = Arrays.stream(System.getProperty("java.class.path").split(java.io.File.pathSeparator))
            .map(path -> Path.of(path).toAbsolutePath().toString()).collect(Collectors.joining(java.io.File.pathSeparator));
        String command = Stream.of(
                Path.of(System.getProperty("java.home"), "bin", "java").toString(),
                "-XX:TieredStopAtLevel=1", "-cp", paths, ServerMain.class.getName(), server.getName())
            .map(word -> "'" + word.replace("'", "'\"'\"'") + "'").collect(Collectors.joining(" "));
        return """
            palm: scenario/1
            name: %s
            about: A test in Java.
            clock: {limit: 10m, settle: 5m}
            world:
              hosts: {edge: {}, %s}
              servers:
                %s: {run: "exec: %s", hosts: [%s], service: %s}
            load:
              - {id: %s, client: edge, route: [%s], ordered: true, messages: {count: %d, payload: "%s.py:payloads"}}
            expect:
              finally: [{check: exactly-once, job: %s}, {check: no-orphans}]
            """.formatted(
                name,
                hosts.stream().map(host -> host + ": {}").collect(Collectors.joining(", ")),
                Palm.nameOf(server), command.replace("\\", "\\\\").replace("\"", "\\\""), String.join(", ", hosts), settings.service(),
                JOB, function, count, name, JOB)
            + (settings.faults().isBlank() ? "" : "script:\n" + settings.faults().stripIndent().indent(2));
    }

    /** Escapes a payload for a Python bytes literal. */
    private static String literal(byte[] payload) {
        StringBuilder text = new StringBuilder();
        for (byte value : payload) {
            boolean plain = value >= ' ' && value < 127 && value != '"' && value != '\\';
            text.append(plain ? String.valueOf((char) value) : "\\x%02x".formatted(value));
        }
        return text.toString();
    }

    /** Returns the seed, history and replay commands to append to a failure message. */
    String failureDetails(String test) {
        StringBuilder text = new StringBuilder("\n\nseed " + seed);
        if (run != null) {
            run.history().forEach(line -> text.append("\n  ").append(line));
        }
        text.append("\n\nrun it again:\n  mvn test -Dtest=").append(test).append(" -Dpalm.seed=").append(seed);
        if (scenario != null) {
            text.append("\n  palm simulate ").append(scenario).append(" --seed ").append(seed).append(" --html run.html");
        }
        return text.append('\n').toString();
    }
}
