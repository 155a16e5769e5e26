package io.palm;

/**
 * One result or the failure of a message. A function with several results produces one of these for each.
 *
 * @param message the message's index in the job, from 0
 * @param value the function's result, or null if the message failed
 * @param error the failure, or null if the message succeeded
 */
public record Result(long message, byte[] value, PalmException error) {
    /** Returns the value, or throws the error if the message failed. */
    public byte[] get() {
        if (error != null) {
            throw error;
        }
        return value;
    }

    /** Like {@link #get()}, but decodes the value. Throws {@link PalmException.MessageFailed} if it has another type. */
    public <T> T get(Class<T> type) {
        return get(PayloadType.of(type));
    }

    public <T> T get(PayloadType<T> type) {
        return type.decodeResult(get());
    }
}
