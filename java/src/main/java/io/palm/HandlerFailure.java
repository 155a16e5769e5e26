package io.palm;

import io.palm.Wire.Reader;
import java.io.Serializable;

/** The description of a function's exception: a HandlerFailure of protos/gateway.proto, and its Error's status and details. */
final class HandlerFailure implements Serializable {
    private static final long serialVersionUID = 1;

    String kind = "";
    String text = "";
    String traceback = "";
    String place = "";
    String server = "";
    String function = "";
    String instance = "";
    int attempt;
    int status;
    byte[] details = {};

    void read(Reader reader) {
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> kind = reader.text();
                case 2 -> text = reader.text();
                case 3 -> traceback = reader.text();
                case 4 -> place = reader.text();
                case 5 -> server = reader.text();
                case 6 -> function = reader.text();
                case 7 -> instance = reader.text();
                case 8 -> attempt = (int) reader.number();
                default -> { } // added by a later release
            }
        }
    }
}
