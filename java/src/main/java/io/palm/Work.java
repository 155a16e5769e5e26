package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.function.IntPredicate;
import java.util.stream.IntStream;

/** A series of calls to one function, which run one after another. */
final class Work {
    private static final long[] NONE = {};
    private static final byte[] EMPTY = {};

    String function = "";
    private final List<byte[]> payloads = new ArrayList<>();
    private final List<Message> jobs = new ArrayList<>();
    private final List<List<Integer>> places = new ArrayList<>();
    private long[] sequences = NONE;
    private long[] counts = NONE;
    private long[] left = NONE;
    private long[] attempts = NONE;
    private long[] tries = NONE;
    private long[] sizes = NONE;
    private boolean areJoined;
    private final long arrived = System.nanoTime();
    /** The index of the next call, and of its first message. */
    private int at;
    private int next;
    /** The current call's start time, first message index and lazily created messages. */
    private long began;
    private int first;
    private List<Message> messages;
    /** The job of the most recently created message, and the index of the next job's first message. */
    private int job = -1;
    private long ofNextJob;

    Work(Reader word) {
        while (word.next()) {
            switch (word.field) {
                case 1 -> function = word.text();
                case 2 -> payloads.add(word.bytes());
                case 3 -> sequences = word.numbers();
                case 4 -> counts = word.numbers();
                case 5 -> jobs.add(job(word.part()));
                case 6 -> left = word.numbers();
                case 7 -> attempts = word.numbers();
                case 9 -> areJoined = word.number() != 0;
                case 10 -> sizes = word.numbers();
                case 11 -> tries = word.numbers();
                case 12 -> places.add(place(word.part()));
                default -> { }
            }
        }
    }

    /** Makes the next call, and writes an outcome for each of its messages. */
    void call(Function function, long now, Writer ended) {
        int size = sizes.length == 0 ? 1 : (int) sizes[at++];
        began = now;
        first = next;
        next += size;
        messages = null;
        boolean hasTime = left.length == 0;
        for (int i = first; i < next && !hasTime; i++) {
            hasTime = leftNanos(i) != 0;
        }
        if (hasTime) {
            Message.CURRENT.set(this);
            function.call(payloads.subList(first, next), areJoined, ended);
            return;
        }
        for (int i = 0; i < size; i++) {
            Function.outcome(ended, Function.EXPIRED, EMPTY);
        }
    }

    /** Returns the messages of the current call. They are created lazily, because most functions never ask. */
    List<Message> messages() {
        if (messages == null) {
            messages = IntStream.range(first, next).mapToObj(this::message).toList();
        }
        return messages;
    }

    /** Leaves out the messages of the current call whose index in the call is not accepted. */
    void retainMessages(IntPredicate accepts) {
        List<Message> all = messages();
        messages = IntStream.range(0, all.size()).filter(accepts).mapToObj(all::get).toList();
    }

    private Message message(int i) {
        while (i >= ofNextJob) {
            ofNextJob += counts[++job];
        }
        Message of = jobs.get(job);
        return new Message(
            of.client(),
            of.job(),
            sequences[i],
            places.isEmpty() ? List.of() : places.get(i),
            of.stage(),
            attempts.length == 0 ? 1 : (int) attempts[i],
            tries.length == 0 ? 1 : (int) tries[i],
            left.length == 0 ? -1 : leftNanos(i),
            of.trace(),
            of.session());
    }

    private long leftNanos(int i) {
        return left[i] == 0 ? -1 : Math.max(0, (left[i] - 1) * 1000 - (began - arrived));
    }

    private static Message job(Reader word) {
        String client = "";
        String session = "";
        long number = 0;
        int stage = 0;
        byte[] trace = EMPTY;
        while (word.next()) {
            switch (word.field) {
                case 1 -> client = word.text();
                case 2 -> number = word.number();
                case 3 -> trace = word.bytes();
                case 4 -> session = word.text();
                case 5 -> stage = (int) word.number();
                default -> { }
            }
        }
        return new Message(client, number, 0, List.of(), stage, 1, 1, -1, trace, session);
    }

    private static List<Integer> place(Reader word) {
        List<Integer> parts = new ArrayList<>();
        while (word.next()) {
            Arrays.stream(word.numbers()).forEach(part -> parts.add((int) part));
        }
        return List.copyOf(parts);
    }
}
