package io.palm.junit;

import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.junit.jupiter.api.TestTemplate;
import org.junit.jupiter.api.extension.ExtendWith;

/**
 * A test that runs servers in PALM's simulator, once per seed. The method takes a {@link Simulation}.
 *
 * <pre>{@code
 * @Simulated(server = Words.class, seeds = {1, 2, 3}, faults = "- {id: die, at: 500ms, do: crash, who: 'words[1]'}")
 * void noLineIsLost(Simulation simulation) {
 *     assertEquals(lines.size(), simulation.job("words.count", lines).results().size());
 * }
 * }</pre>
 *
 * <p>{@code -Dpalm.seed=7} runs only that seed. Use {@code -Dpalm.command=venv/bin/palm} if palm is not on the PATH.
 */
@Target(ElementType.METHOD)
@Retention(RetentionPolicy.RUNTIME)
@TestTemplate
@ExtendWith(SimulatedExtension.class)
public @interface Simulated {
    /** The server class, which must have a no-argument constructor. */
    Class<?> server() default Object.class;

    /** The number of instances. Instance n runs on the host {@code host-n}, and the client runs on {@code edge}. */
    int instances() default 2;

    /** The simulated time that each message takes. The Java code itself takes no simulated time. */
    String service() default "10ms";

    /** The faults to inject, as YAML steps of a scenario's {@code script}. See docs/scenarios.md. */
    String faults() default "";

    /**
     * A scenario file to use instead of the settings above. In it, {@code run: "exec: java com.example.Words"} uses the
     * test's class path.
     */
    String scenario() default "";

    /** The seeds to run. Each one gives a different, reproducible order of events. */
    long[] seeds() default {1};
}
