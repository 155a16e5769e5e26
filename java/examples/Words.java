import io.palm.Palm;
import io.palm.PalmFunction;
import java.util.Arrays;
import java.util.stream.Stream;

/** Counts the words in a line, or splits it into words. */
public class Words {
    @PalmFunction
    public long count(String line) {
        return split(line).count();
    }

    @PalmFunction
    public Stream<String> split(String line) {
        return Arrays.stream(line.split("\\s+")).filter(word -> !word.isEmpty());
    }

    public static void main(String[] arguments) {
        Palm.serve(Words::new);
    }
}
