package io.palm;

import io.palm.Wire.Writer;
import java.time.Duration;
import java.util.Map;

/** A function's request to another server or to the store. See Ask in protos/worker.proto. */
final class Request {
    static final int CALL = 0;
    static final int GET = 1;
    static final int SET = 2;
    static final int APPEND = 3;
    static final int DELETE = 4;
    static final int LIST = 5;
    static final int DROP = 6;
    static final int NOW = 7;
    static final int CHANGES = 8;
    static final int COMPARE_AND_SET = 9;
    static final int INCREMENT = 10;

    private final Writer fields;

    /** Starts a request. {@code key} is the route for {@link #CALL}. */
    Request(int operation, String key) {
        fields = new Writer().number(2, operation).text(3, key);
    }

    Request value(byte[] value) {
        fields.bytes(4, value);
        return this;
    }

    Request session(String name, long ttlMillis) {
        fields.text(5, name).number(13, ttlMillis);
        return this;
    }

    Request timeout(Duration timeout) {
        fields.number(6, timeout.toNanos() / 1000);
        return this;
    }

    Request headers(Map<String, String> headers) {
        headers.forEach((name, value) -> fields.bytes(14, PayloadType.encode(name)).bytes(14, PayloadType.encode(value)));
        return this;
    }

    Request affinity(String key) {
        fields.text(15, key == null ? "" : Options.checkAffinity(key));
        return this;
    }

    Request after(Version version) {
        fields.message(9, version.encode());
        return this;
    }

    /** Sets the value that the key must have. Null means that it must not exist. */
    Request expected(byte[] value) {
        if (value != null) {
            fields.bytes(11, value);
        }
        return this;
    }

    Request ttl(long millis) {
        fields.number(12, millis);
        return this;
    }

    /** Sends the request on behalf of the current message, and waits for the answer. Throws its error, if any. */
    Answer send() {
        Worker worker = Worker.current();
        Work work = Work.CURRENT.get();
        fields.message(10, work == null ? new Writer() : work.reference());
        Answer answer = worker.connection.request(fields);
        if (answer.error() != null) {
            throw (PalmException) answer.error().fillInStackTrace(); // it was created on the reader thread
        }
        return answer;
    }
}
