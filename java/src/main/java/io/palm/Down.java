package io.palm;

import io.palm.Wire.Reader;
import java.util.ArrayList;
import java.util.List;

/** A message from a gateway to this client. See protos/gateway.proto. */
final class Down {
    static final int RESULT = 0;
    static final int SEVERAL = 1;

    long job;
    int demand;
    long[] places = {};
    final List<byte[]> payloads = new ArrayList<>();
    /** The kind of each outcome. Empty if all are RESULT. */
    long[] outcomes = {};
    boolean over;
    PalmException error;
    boolean reduces;
    /** The byte limit of the demand, or 0 for none. */
    long untilBytes;

    Down(byte[] data) {
        Reader down = new Reader(data, 0, data.length);
        while (down.next()) {
            switch (down.field) {
                case 1 -> job = down.number();
                case 2 -> demand = (int) down.number();
                case 3 -> places = down.numbers();
                case 4 -> payloads.add(down.bytes());
                case 5 -> outcomes = down.numbers();
                case 6 -> over = down.number() != 0;
                case 7 -> error = PalmException.read(down.part());
                case 8 -> reduces = down.number() != 0;
                case 9 -> untilBytes = down.number();
                default -> { } // added by a later release
            }
        }
    }

    /** Returns the outcome of the i-th message: any number of results, or one failure. */
    List<Result> results(int i) {
        long place = places[i];
        byte[] payload = payloads.get(i);
        long outcome = outcomes.length == 0 ? RESULT : outcomes[i];
        if (outcome == RESULT) {
            return List.of(new Result(place, payload, null));
        }
        Reader several = new Reader(payload, 0, payload.length);
        if (outcome != SEVERAL) {
            return List.of(new Result(place, null, PalmException.read(several)));
        }
        List<Result> results = new ArrayList<>();
        while (several.next()) {
            results.add(new Result(place, several.bytes(), null));
        }
        return results;
    }
}
