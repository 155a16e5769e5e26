package io.palm;

import io.palm.Wire.Reader;
import java.util.ArrayList;
import java.util.List;

/** The instance's reply to a call or store request from a function. */
record Answer(long number, List<byte[]> values, long count, PalmException error, Version version, List<Change> changes) {
    static Answer read(Reader word) {
        long number = 0;
        long count = 0;
        List<byte[]> values = new ArrayList<>();
        PalmException error = null;
        Version version = null;
        List<Change> changes = new ArrayList<>();
        while (word.next()) {
            switch (word.field) {
                case 1 -> number = word.number();
                case 2 -> values.add(word.bytes());
                case 3 -> count = word.number();
                case 4 -> error = PalmException.read(word.part());
                case 5 -> version = Version.read(word.part());
                case 6 -> changes.add(Change.read(word.part()));
                default -> { } // added by a later release
            }
        }
        return new Answer(number, values, count, error, version, changes);
    }
}
