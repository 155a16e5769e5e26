package io.palm;

import io.palm.Wire.Reader;
import java.util.ArrayList;
import java.util.List;

/** The instance's reply to a call or store request from a function. */
record Answer(long number, List<byte[]> values, long count, PalmException error, Version version, List<Change> changes) {
    static Answer read(Reader reader) {
        long number = 0;
        long count = 0;
        List<byte[]> values = new ArrayList<>();
        PalmException error = null;
        Version version = null;
        List<Change> changes = new ArrayList<>();
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> number = reader.number();
                case 2 -> values.add(reader.bytes());
                case 3 -> count = reader.number();
                case 4 -> error = PalmException.read(reader.nested());
                case 5 -> version = Version.read(reader.nested());
                case 6 -> changes.add(Change.read(reader.nested()));
                default -> { } // added by a later release
            }
        }
        return new Answer(number, values, count, error, version, changes);
    }
}
