package io.palm;

/**
 * The outcome of one part of a scattered message.
 *
 * @param result the part's result, or null if it has none
 * @param failed the failure, or null if the part succeeded
 */
public record Part(byte[] result, PartFailed failed) {
    static Part read(Wire.Reader reader) {
        byte[] result = null;
        PartFailed failed = null;
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> result = reader.bytes();
                case 2 -> failed = PartFailed.read(reader.nested());
                default -> { } // added by a later release
            }
        }
        return new Part(result, failed);
    }
}
