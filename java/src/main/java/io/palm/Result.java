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
}
