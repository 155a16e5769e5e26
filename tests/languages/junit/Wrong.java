import static org.junit.jupiter.api.Assertions.assertEquals;

import io.palm.PalmFunction;
import io.palm.junit.Simulated;
import io.palm.junit.Simulation;
import java.util.List;

/** Tests that fail on purpose, so that test_junit.py can check their failure messages. */
class Wrong {
    static class Parity {
        @PalmFunction
        public byte[] odd(byte[] number) {
            if (number[0] == 'x') {
                throw new IllegalArgumentException("no number: x");
            }
            return new byte[] {(byte) (number[0] % 2 == 1 ? 'y' : 'n')};
        }
    }

    @Simulated(server = Parity.class, seeds = 5)
    void throwsOnce(Simulation simulation) {
        simulation.job("parity.odd", List.of(new byte[] {'1'}, new byte[] {'x'}));
    }

    @Simulated(server = Parity.class, instances = 1, seeds = 6)
    void expectsSomethingElse(Simulation simulation) {
        assertEquals(List.of("y", "y"), simulation.job("parity.odd", List.of(new byte[] {'1'}, new byte[] {'2'})).texts());
    }
}
