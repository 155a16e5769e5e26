package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.function.IntPredicate;
import java.util.stream.IntStream;

/** A series of calls to one function, which run one after another. See Work in protos/worker.proto. */
final class Work {
    /** The Work that contains the call that this thread is running. */
    static final ThreadLocal<Work> CURRENT = ThreadLocal.withInitial(() -> null); // so ThreadState leaves it alone

    private static final long[] NONE = {};

    String function = "";
    long number;
    boolean isConcurrent;
    volatile boolean isCancelled;
    /** Whether the caller has asked the function to stop, and whether the function has seen that. */
    volatile boolean isRequested;
    private boolean hasSeenRequest;
    /** The thread of a running concurrent call, and whether it should be interrupted. */
    private Thread thread;
    private volatile boolean isInterrupted;

    private final List<byte[]> payloads = new ArrayList<>();
    private final List<JobInfo> jobs = new ArrayList<>();
    private final List<List<Integer>> parts = new ArrayList<>();
    private long[] sequences = NONE;
    private long[] jobSizes = NONE;
    private long[] leftMicros = NONE;
    private long[] attempts = NONE;
    private long[] tries = NONE;
    private long[] callSizes = NONE;
    private boolean areJoined;
    private final long arrivedAt = System.nanoTime();

    private int nextCall;
    /** The current call's start time, its range of message indexes, and its lazily created messages. */
    private long startedAt;
    private int first;
    private int end;
    private List<Message> messages;
    /** The job that was looked up last, and the index at which its messages end. */
    private int jobIndex = -1;
    private long jobEnd;

    Work(Reader reader) {
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> function = reader.text();
                case 2 -> payloads.add(reader.bytes());
                case 3 -> sequences = reader.numbers();
                case 4 -> jobSizes = reader.numbers();
                case 5 -> jobs.add(new JobInfo(reader.nested()));
                case 6 -> leftMicros = reader.numbers();
                case 7 -> attempts = reader.numbers();
                case 9 -> areJoined = reader.number() != 0;
                case 10 -> callSizes = reader.numbers();
                case 11 -> tries = reader.numbers();
                case 12 -> parts.add(readPart(reader.nested()));
                case 13 -> number = reader.number();
                case 14 -> isConcurrent = reader.number() != 0;
                default -> { } // added by a later release
            }
        }
    }

    /** Makes the next call, and writes an outcome for each of its messages. */
    void call(Function function, long now, Writer outcomes) {
        startedAt = now;
        first = end;
        end += callSizes.length == 0 ? 1 : (int) callSizes[nextCall++];
        messages = null;
        boolean hasTime = leftMicros.length == 0;
        for (int i = first; i < end && !hasTime; i++) {
            hasTime = leftNanos(i, now) != 0;
        }
        if (hasTime) {
            CURRENT.set(this);
            int sizeBefore = outcomes.size();
            function.call(payloads.subList(first, end), areJoined, outcomes);
            if (hasSeenRequest || isRequested && isInterrupted) { // the results may be partial
                outcomes.truncate(sizeBefore);
                for (int i = first; i < end; i++) {
                    Function.writeOutcome(outcomes, Function.FAILED, Failure.STOPPED);
                }
            }
            return;
        }
        for (int i = first; i < end; i++) {
            Function.writeOutcome(outcomes, Function.EXPIRED, new byte[0]);
        }
    }

    /** Tells the function whether it may stop. */
    boolean pollCancellation() {
        hasSeenRequest = isRequested;
        return hasSeenRequest || isCancelled;
    }

    /** Returns the messages of the current call. They are created lazily, because most functions never use them. */
    List<Message> messages() {
        if (messages == null) {
            messages = IntStream.range(first, end).mapToObj(this::message).toList();
        }
        return messages;
    }

    /** Keeps only the messages of the current call whose index in the call passes the test. */
    void retainMessages(IntPredicate accepts) {
        List<Message> all = messages();
        messages = IntStream.range(0, all.size()).filter(accepts).mapToObj(all::get).toList();
    }

    /** Returns the job of the current call's first message, even after later ones have been looked up. */
    JobInfo firstJob() {
        int index = 0;
        for (long count = jobSizes[0]; count <= first; count += jobSizes[index]) {
            index++;
        }
        return jobs.get(index);
    }

    /** Returns the MessageRef of the current call's first message. */
    Writer reference() {
        return new Writer().number(1, number).number(2, first);
    }

    /** Returns whether the caller wants each result as soon as it is produced. Applies only to calls with one message. */
    boolean isStreamed() {
        return job(first).isStreamed;
    }

    synchronized void setThread(Thread running) {
        thread = running;
        if (isInterrupted) {
            interrupt();
        }
    }

    /** Interrupts a concurrent call, now or when it starts. */
    synchronized void interrupt() {
        isInterrupted = true;
        if (thread != null) {
            thread.interrupt();
        }
    }

    private Message message(int i) {
        JobInfo job = job(i);
        List<Integer> part = parts.isEmpty() ? List.of() : parts.get(i);
        long leftNanos = leftNanos(i, startedAt);
        return new Message(
            job.client,
            job.number,
            sequences[i],
            part,
            job.stage,
            attempts.length == 0 ? 1 : (int) attempts[i],
            tries.length == 0 ? 1 : (int) tries[i],
            leftNanos < 0 ? -1 : Math.max(0, leftNanos - job.overtimeSeconds * 1_000_000_000),
            job.trace,
            job.session,
            job.messageId(sequences[i], part),
            job.headers,
            job.caller);
    }

    /** Returns the job of a message. Messages must be looked up in ascending order. */
    private JobInfo job(int i) {
        while (i >= jobEnd) {
            jobEnd += jobSizes[++jobIndex];
        }
        return jobs.get(jobIndex);
    }

    private long leftNanos(int i, long now) {
        return leftMicros.length == 0 || leftMicros[i] == 0 ? -1 : Math.max(0, (leftMicros[i] - 1) * 1000 - (now - arrivedAt));
    }

    private static List<Integer> readPart(Reader reader) {
        List<Integer> part = new ArrayList<>();
        while (reader.next()) {
            Arrays.stream(reader.numbers()).forEach(index -> part.add((int) index));
        }
        return List.copyOf(part);
    }
}
