package io.palm;

import io.palm.Wire.Reader;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The metadata that consecutive messages of one job share. See Job in protos/worker.proto. */
final class JobInfo {
    String client = "";
    long number;
    byte[] trace = {};
    String session = "";
    int stage;
    boolean isStreamed;
    final Map<String, String> headers;
    String caller = "";
    /** Names a background task in its progress reports. It is empty for any other message. */
    byte[] task = {};
    /** The task's last progress, as JSON. Each task has a JobInfo of its own. */
    byte[] progress = {};
    /** Whether the function has read or set its progress. */
    boolean hasUsedProgress;
    long overtimeSeconds;
    private String id = "";
    private Long idOffset;

    JobInfo(Reader reader) {
        Map<String, String> decodedHeaders = new LinkedHashMap<>();
        String headerName = null;
        while (reader.next()) {
            switch (reader.field) {
                case 1 -> client = reader.text();
                case 2 -> number = reader.number();
                case 3 -> trace = reader.bytes();
                case 4 -> session = reader.text();
                case 5 -> stage = (int) reader.number();
                case 6 -> isStreamed = reader.number() != 0;
                case 7 -> {
                    if (headerName == null) {
                        headerName = reader.text();
                    } else {
                        decodedHeaders.put(headerName, reader.text());
                        headerName = null;
                    }
                }
                case 8 -> caller = reader.text();
                case 9 -> id = reader.text();
                case 10 -> idOffset = reader.signedNumber();
                case 11 -> task = reader.bytes();
                case 12 -> progress = reader.bytes();
                case 13 -> overtimeSeconds = reader.number();
                default -> { } // added by a later release
            }
        }
        headers = Collections.unmodifiableMap(decodedHeaders);
    }

    String messageId(long sequence, List<Integer> part) {
        StringBuilder text = new StringBuilder(id);
        if (idOffset != null) {
            text.append(sequence + idOffset);
        } else if (id.isEmpty()) {
            text.append(client).append('/').append(number).append('/').append(sequence);
        }
        for (int i = 0; i < part.size(); i++) {
            text.append(i == 0 ? '#' : '.').append(part.get(i));
        }
        return text.toString();
    }
}
