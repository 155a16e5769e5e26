package io.palm;

import java.util.List;
import java.util.Map;

/**
 * Metadata of the message that a function is handling.
 *
 * @param client the id of the client that sent the message
 * @param job the number of the client's job
 * @param sequence the message's index in the job, which stays the same when it is redelivered
 * @param part the message's part index at each split so far, or an empty list if it was never split
 * @param stage the index of this stage on the route, from 0
 * @param attempt the number of times that the message has been sent, from 1
 * @param tries the number of times that the function has been called for this message, from 1
 * @param leftNanos the time left until its deadline when the call began, or -1 if it has none
 * @param trace the trace id that the client set with {@link Options#trace}
 * @param session the session that the client set with {@link Options#session}
 * @param id an id that is the same each time the message is delivered, for use as an idempotency key
 * @param headers the headers that the message was sent with. Names are case-sensitive
 * @param caller the name of the client that sent it, or of the calling server for a nested call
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
        String session,
        String id,
        Map<String, String> headers,
        String caller) {
    /** Creates a message without headers or a caller's name. */
    public Message(
            String client, long job, long sequence, List<Integer> part, int stage, int attempt, int tries, long leftNanos, byte[] trace, String session) {
        this(client, job, sequence, part, stage, attempt, tries, leftNanos, trace, session, client + "/" + job + "/" + sequence, Map.of(), "");
    }

    /** Returns the message that this thread is handling, or null outside a function. */
    public static Message current() {
        List<Message> all = all();
        return all.isEmpty() ? null : all.get(0);
    }

    /** Returns all messages of the current batch, in the order of their payloads. */
    public static List<Message> all() {
        Work work = Work.CURRENT.get();
        return work == null ? List.of() : work.messages();
    }
}
