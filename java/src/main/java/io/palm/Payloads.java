package io.palm;

import java.util.Arrays;

/** A ring buffer of the payloads of unfinished messages, by index in the job. Messages end roughly in order. */
final class Payloads {
    /** The length is a power of two, so the low bits of an index select its slot. */
    private byte[][] ring = new byte[1 << 10][];
    /** All messages before {@code first} have ended. The next one added gets the index {@code end}. */
    private long first;
    private long end;
    private int count;

    void add(byte[] payload) {
        if (end - first == ring.length) {
            byte[][] larger = new byte[2 * ring.length][];
            for (long index = first; index < end; index++) {
                larger[(int) index & larger.length - 1] = get(index);
            }
            ring = larger;
        }
        ring[slot(end++)] = payload;
        count++;
    }

    /** Returns the payload, or null if the message has ended or does not exist. */
    byte[] get(long index) {
        return index < first || index >= end ? null : ring[slot(index)];
    }

    /** Removes and returns the payload of a message that has ended, or returns null if it is not present. */
    byte[] remove(long index) {
        byte[] payload = get(index);
        if (payload != null) {
            ring[slot(index)] = null;
            count--;
            while (first < end && ring[slot(first)] == null) {
                first++;
            }
        }
        return payload;
    }

    void clear() {
        Arrays.fill(ring, null);
        first = end;
        count = 0;
    }

    long first() {
        return first;
    }

    /** Returns the next index, which is also the number of payloads ever added. */
    long end() {
        return end;
    }

    int size() {
        return count;
    }

    private int slot(long index) {
        return (int) index & ring.length - 1;
    }
}
