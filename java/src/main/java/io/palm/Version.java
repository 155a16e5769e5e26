package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;

/**
 * A version of a {@link PalmStore}. {@code number} counts its writes, and {@code epoch} changes when the store starts
 * afresh.
 */
public record Version(long epoch, long number) {
    static Version read(Reader word) {
        long epoch = 0;
        long number = 0;
        while (word.next()) {
            switch (word.field) {
                case 1 -> epoch = word.number();
                case 2 -> number = word.number();
                default -> { } // added by a later release
            }
        }
        return new Version(epoch, number);
    }

    Writer said() {
        return new Writer().number(1, epoch).number(2, number);
    }
}
