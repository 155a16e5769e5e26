package io.palm;

import io.palm.Wire.Reader;
import java.util.Locale;

/**
 * One change to a {@link PalmStore}.
 *
 * @param kind whether the key was set or deleted, or all keys that start with {@code key} were dropped
 * @param value the complete new value, or an empty array if there is none
 * @param version the version from which a watch can resume after this change
 */
public record Change(Kind kind, String key, byte[] value, Version version) {
    public enum Kind {
        SET,
        DELETE,
        DROP
    }

    static Change read(Reader reader) {
        Kind kind = Kind.SET;
        String key = "";
        byte[] value = {};
        Version version = null;
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> kind = Kind.valueOf(reader.text().toUpperCase(Locale.ROOT));
                case 2 -> key = reader.text();
                case 3 -> value = reader.bytes();
                case 4 -> version = Version.read(reader.nested());
                default -> { } // added by a later release
            }
        }
        return new Change(kind, key, value, version);
    }
}
