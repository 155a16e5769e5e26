package io.palm;

import io.palm.Wire.Reader;
import java.nio.file.Path;

/** The settings that the instance sends at startup. See Birth in protos/worker.proto. */
record Settings(Path db, long revision, long maxResults, long maxResultsBytes, long progressPauseMicros) {
    /** The oldest revision of the protocol that this library works with. */
    static final int MIN_REVISION = 2;

    static Settings read(Reader reader) {
        Path db = null;
        long revision = 0;
        long maxResults = Long.MAX_VALUE;
        long maxResultsBytes = Long.MAX_VALUE;
        long progressPauseMicros = 0;
        while (reader.next()) {
            switch (reader.field) {
                case 5 -> db = Path.of(reader.text());
                case 6 -> revision = reader.number();
                case 7 -> maxResults = reader.number();
                case 8 -> maxResultsBytes = reader.number();
                case 9 -> progressPauseMicros = reader.number();
                default -> { } // not needed, or added by a later release
            }
        }
        return new Settings(db, revision, maxResults, maxResultsBytes, progressPauseMicros);
    }
}
