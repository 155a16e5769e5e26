import io.palm.*;
import java.math.*;
import java.time.*;
import java.util.*;

/** A server with the basic types. It also compiles with the previous release. */
public class Records {
    enum Size { SMALL, LARGE }

    record Numbers(boolean flag, short small, int medium, long large, BigInteger huge, float single, double real, Double boxed, BigDecimal amount) {}

    record Texts(String text, byte[] raw, UUID id, LocalDate day, Instant at, Size size) {}

    /** A bean would have other field names, and two more fields. */
    record Names(boolean isOpen, int getCount, int xAxis, int URL) {
        public boolean isEmpty() {
            return getCount == 0;
        }

        public int getTotal() {
            return 7;
        }
    }

    record Single(String value) {}

    record Empty() {}

    record All(
        Numbers numbers,
        Texts texts,
        Names names,
        Single single,
        Empty empty,
        List<String> list,
        Set<Long> set,
        double[] reals,
        int[][] rows,
        String[] words,
        List<Optional<Integer>> gaps,
        Map<String, byte[]> byText,
        Map<Integer, Size> byNumber,
        Map<UUID, Instant> byId,
        Object anything,
        Optional<String> note,
        Optional<All> next) {}

    @PalmFunction
    public All all(All value) {
        return value;
    }

    public static void main(String[] arguments) {
        Palm.serve(Records::new);
    }
}
