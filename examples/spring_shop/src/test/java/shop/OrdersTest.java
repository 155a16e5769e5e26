package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;

import io.palm.junit.Simulated;
import io.palm.junit.Simulation;
import java.util.List;
import java.util.stream.IntStream;

class OrdersTest {
    @Simulated(scenario = "src/test/crash.yaml")
    void everyOrderIsQuotedWhenAnInstanceCrashes(Simulation simulation) {
        List<String> prices = IntStream.rangeClosed(1, 40).mapToObj(count -> Integer.toString(250 * count)).toList();
        assertEquals(prices, simulation.run().texts());
    }
}
