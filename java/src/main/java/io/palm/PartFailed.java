package io.palm;

/**
 * The failure of one part of a message, as passed to {@code gather} with {@link PalmServer.Partial#SHOW}.
 *
 * @param part the part's index, from 0
 * @param reason the category of the failure, such as HANDLER_RAISED
 * @param kind the exception's type
 * @param text the exception's message
 */
public record PartFailed(int part, String reason, String kind, String text) {
    static PartFailed read(Wire.Reader reader) {
        int part = 0;
        String[] texts = {"", "", ""};
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> part = (int) reader.number();
                case 2, 3, 4 -> texts[reader.field - 2] = reader.text();
                default -> { } // added by a later release
            }
        }
        return new PartFailed(part, texts[0], texts[1], texts[2]);
    }
}
