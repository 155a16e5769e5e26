package io.palm.junit;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;

/**
 * The outcome of one run in the simulator.
 *
 * @param trace a hash of all events, which is the same for every run with the same seed
 * @param history a description of the run, as sentences
 * @param byJob the results that each job's caller received
 */
public record Run(String trace, List<String> history, Map<String, List<byte[]>> byJob) {
    /** Returns the results of {@link Simulation#job}, in message order. */
    public List<byte[]> results() {
        return byJob.getOrDefault(Simulation.JOB, List.of());
    }

    /** Returns the {@link #results} decoded as UTF-8. */
    public List<String> texts() {
        return results().stream().map(result -> new String(result, StandardCharsets.UTF_8)).toList();
    }
}
