package io.palm;

import java.util.Arrays;

/** A ring buffer of the payloads of unfinished messages, by index in the job. Messages end roughly in order. */
final class Payloads {
    /** The length is a power of two, so the low bits of an index select its slot. */
    private byte[][] ring = new byte[1 << 10][];
    /** All messages before `first` have ended. The next one added gets the index `end`. */
    private long first;
    private long end;
    private int count;

    void add(byte[] payload) {
        if (end - first == ring.length) {
            byte[][] larger = new byte[2 * ring.length][];
            for (long place = first; place < end; place++) {
                larger[(int) place & larger.length - 1] = get(place);
            }
            ring = larger;
        }
        ring[at(end++)] = payload;
        count++;
    }

    /** Returns the payload, or null if the message has ended or does not exist. */
    byte[] get(long place) {
        return place < first || place >= end ? null : ring[at(place)];
    }

    /** Removes and returns the payload of a message that has ended, or returns null if it is not present. */
    byte[] remove(long place) {
        byte[] payload = get(place);
        if (payload != null) {
            ring[at(place)] = null;
            count--;
            while (first < end && ring[at(first)] == null) {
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

    private int at(long place) {
        return (int) place & ring.length - 1;
    }
}
