package io.palm;

import io.palm.Wire.Reader;
import java.util.ArrayList;
import java.util.List;

/** A message from a gateway to this client. See protos/gateway.proto. */
final class Down {
    static final int RESULT = 0;
    static final int SEVERAL = 1;

    long job;
    /** The number of additional payloads that the gateway is ready to accept. */
    int demand;
    long[] indexes = {};
    final List<byte[]> payloads = new ArrayList<>();
    /** The kind of each outcome. Empty if all are RESULT. */
    long[] outcomes = {};
    boolean isFinished;
    PalmException error;
    /** Whether the function of a call returned nothing. */
    boolean isNone;
    boolean hasReduction;
    /** The total number of payload bytes that the job may send on this connection, or 0 for no limit. */
    long untilBytes;
    /** Whether this message announces that the stream is live. */
    boolean isLive;

    Down(byte[] data) {
        Reader down = new Reader(data, 0, data.length);
        while (down.next()) {
            switch (down.field) {
                case 1 -> job = down.number();
                case 2 -> demand = (int) down.number();
                case 3 -> indexes = down.numbers();
                case 4 -> payloads.add(down.bytes());
                case 5 -> outcomes = down.numbers();
                case 6 -> isFinished = down.number() != 0;
                case 7 -> error = PalmException.read(down.nested());
                case 8 -> hasReduction = down.number() != 0;
                case 9 -> untilBytes = down.number();
                case 10 -> isNone = down.number() != 0;
                case 11 -> isLive = down.number() != 0;
                default -> { } // added by a later release
            }
        }
    }

    /** Returns the outcome of the i-th message: any number of results, or one failure. */
    List<Result> results(int i) {
        long index = indexes[i];
        byte[] payload = payloads.get(i);
        long outcome = outcomes.length == 0 ? RESULT : outcomes[i];
        if (outcome == RESULT) {
            return List.of(new Result(index, payload, null));
        }
        Reader several = new Reader(payload, 0, payload.length);
        if (outcome != SEVERAL) {
            return List.of(new Result(index, null, PalmException.read(several)));
        }
        List<Result> results = new ArrayList<>();
        while (several.next()) {
            results.add(new Result(index, several.bytes(), null));
        }
        return results;
    }
}
