package io.palm;

/**
 * The outcome of one part of a scattered message.
 *
 * @param result the part's result, or null if it has none
 * @param failed the failure, or null if the part succeeded
 */
public record Part(byte[] result, PartFailed failed) {
    static Part read(Wire.Reader word) {
        byte[] result = null;
        PartFailed failed = null;
        while (word.next()) {
            switch (word.field) {
                case 1 -> result = word.bytes();
                case 2 -> failed = PartFailed.read(word.part());
                default -> { }
            }
        }
        return new Part(result, failed);
    }
}
