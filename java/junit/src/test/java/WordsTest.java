import static org.junit.jupiter.api.Assertions.assertEquals;

import io.palm.PalmFunction;
import io.palm.junit.Run;
import io.palm.junit.Simulated;
import io.palm.junit.Simulation;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.List;

/** An example server test, with real functions and simulated processes, network and time. */
class WordsTest {
    static class Words {
        @PalmFunction
        public byte[] count(byte[] line) {
            return Integer.toString(new String(line, StandardCharsets.UTF_8).split("\\s+").length).getBytes(StandardCharsets.UTF_8);
        }
    }

    private static final List<byte[]> LINES = Collections.nCopies(200, "two boats".getBytes(StandardCharsets.UTF_8));

    private static final String FAULTS = """
        - {id: die, at: 500ms, do: crash, who: "words[1]"}
        - {id: away, at: 600ms, do: registry.down, for: 8s}
        """;

    @Simulated(server = Words.class, seeds = {1, 2}, faults = FAULTS)
    void noLineIsLost(Simulation simulation) {
        assertEquals(Collections.nCopies(200, "2"), simulation.job("words.count", LINES).texts());
    }

    @Simulated(server = Words.class, seeds = 3, faults = FAULTS)
    void oneSeedGivesOneHistory(Simulation simulation) {
        Run first = simulation.job("words.count", LINES);
        Run second = simulation.job("words.count", LINES);
        assertEquals(first.history(), second.history());
        assertEquals(first.trace(), second.trace());
    }
}
