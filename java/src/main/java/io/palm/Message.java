package io.palm;

import java.util.List;

/**
 * Metadata of the message that a function is handling.
 *
 * @param client the id of the client that sent it
 * @param job the number of the client's job
 * @param sequence its index in the job, which stays the same when it is redelivered
 * @param part its part number at each split so far, or an empty list for a whole message
 * @param stage the index of this stage on the route, from 0
 * @param attempt the number of times that it has been sent, from 1
 * @param tries the number of times that the function has been tried for it, from 1
 * @param leftNanos the time left until its deadline when the call began, or -1 if it has none
 * @param trace the trace id that the client set with {@link Options#trace}
 * @param session the session that the client set with {@link Options#session}
 */
public record Message(
        String client,
        long job,
        long sequence,
        List<Integer> part,
        int stage,
        int attempt,
        int tries,
        long leftNanos,
        byte[] trace,
        String session) {
    static final ThreadLocal<Work> CURRENT = new ThreadLocal<>();

    /** Returns the message that this thread is handling, or null outside a function. */
    public static Message current() {
        List<Message> all = all();
        return all.isEmpty() ? null : all.get(0);
    }

    /** Returns all messages of the current batch, in the order of their payloads. */
    public static List<Message> all() {
        Work work = CURRENT.get();
        return work == null ? List.of() : work.messages();
    }
}
