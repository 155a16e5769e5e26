package io.palm;

import io.palm.Wire.Writer;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.function.Consumer;

/** Encodes the results of one message as the function produces them, and streams them if the caller asked for that. */
final class ResultCollector implements Consumer<Object> {
    /** Stops a function that has more results than the instance accepts. The instance then reports the limit. */
    private static final class LimitExceeded extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    private final Worker worker = Worker.current();
    private final Work work = Work.CURRENT.get();
    private final Writer results = new Writer();
    private final boolean isStreaming;
    private boolean hasBranches;
    private long count;
    private long bytes;

    private ResultCollector(boolean mayStream) {
        isStreaming = mayStream && work.isStreamed();
    }

    /** Returns the encoded results that {@code producer} passes to its argument. */
    static byte[] collect(Consumer<Consumer<Object>> producer, boolean mayStream) {
        ResultCollector collector = new ResultCollector(mayStream);
        try {
            producer.accept(collector);
        } catch (LimitExceeded exceeded) {
            // The results so far already exceed the limit.
        }
        return Arrays.copyOf(collector.results.data(), collector.results.size());
    }

    @Override
    public void accept(Object result) {
        if (work.isCancelled) {
            throw new PalmException.JobCancelled("the results are no longer needed", false);
        } else if (result == null) {
            throw new IllegalArgumentException("a function returned null among several results");
        } else if (count > 0 && hasBranches != result instanceof Output) {
            throw new IllegalArgumentException("a function returned results with and without a branch: use an Output for all or for none");
        }
        hasBranches = result instanceof Output;
        byte[] encoded = result instanceof Output output ? output.result() : PayloadType.encode(result);
        results.bytes(1, encoded);
        byte[] branch = result instanceof Output output ? output.branch().getBytes(StandardCharsets.UTF_8) : null;
        if (hasBranches) {
            results.bytes(2, branch);
        }
        if (isStreaming) {
            Writer yielded = new Writer().message(1, work.reference()).number(2, count).bytes(3, encoded);
            worker.connection.send(InstanceConnection.YIELDED, hasBranches ? yielded.bytes(4, branch) : yielded);
        }
        bytes += encoded.length;
        if (++count > worker.settings().maxResults() || bytes > worker.settings().maxResultsBytes()) {
            throw new LimitExceeded();
        }
    }
}
