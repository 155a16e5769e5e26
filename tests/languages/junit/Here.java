import static org.junit.jupiter.api.Assertions.assertEquals;

import io.palm.PalmFunction;
import io.palm.junit.Simulated;
import io.palm.junit.Simulation;
import java.util.List;

/** Checks that servers run in the JVM of their test, so that a debugger works, and that they share no static fields. */
class Here {
    static class Counter {
        static int calls;

        @PalmFunction(threads = 2)
        public byte[] count(byte[] payload) {
            return (ProcessHandle.current().pid() + " " + ++calls).getBytes();
        }
    }

    @Simulated(server = Counter.class, instances = 1, seeds = 1)
    void servesInThisProcess(Simulation simulation) {
        for (int run = 0; run < 2; run++) {
            String result = simulation.job("counter.count", List.of(new byte[0])).texts().get(0);
            assertEquals(ProcessHandle.current().pid() + " 1", result);
        }
        assertEquals(0, Counter.calls);
    }
}
