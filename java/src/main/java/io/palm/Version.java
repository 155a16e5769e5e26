package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;

/**
 * A version of a {@link PalmStore}. {@code number} counts its writes, and {@code epoch} changes when the store restarts
 * empty.
 */
public record Version(long epoch, long number) {
    static Version read(Reader reader) {
        long epoch = 0;
        long number = 0;
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> epoch = reader.number();
                case 2 -> number = reader.number();
                default -> { } // added by a later release
            }
        }
        return new Version(epoch, number);
    }

    Writer encode() {
        return new Writer().number(1, epoch).number(2, number);
    }
}
