package io.palm;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/** The subset of protobuf that protos/worker.proto and protos/gateway.proto use. It avoids a 2 MB dependency. */
final class Wire {
    private static final int LARGE = 1 << 16;

    private Wire() {}

    /** Encodes one message. Zero numbers and empty strings are omitted, as in protobuf. */
    static final class Writer {
        /** The size of a frame's length prefix. */
        static final int LENGTH = 4;

        private byte[] data = new byte[256];
        private int size;

        /** Starts an empty frame. {@link #framed} fills in its length prefix. */
        Writer frame() {
            if (data.length > LARGE) {
                data = new byte[256];
            }
            size = LENGTH;
            return this;
        }

        Writer framed() {
            ByteBuffer.wrap(data).putInt(0, size - LENGTH);
            return this;
        }

        Writer number(int field, long value) {
            return value == 0 ? this : entry(field, value);
        }

        /** Writes one element of a repeated field, even if it is 0. */
        Writer entry(int field, long value) {
            varint(field << 3);
            varint(value);
            return this;
        }

        Writer text(int field, String value) {
            return value.isEmpty() ? this : bytes(field, value.getBytes(StandardCharsets.UTF_8));
        }

        Writer bytes(int field, byte[] value) {
            return bytes(field, value, value.length);
        }

        /** Appends all fields of another message. */
        Writer fields(Writer other) {
            room(other.size);
            System.arraycopy(other.data, 0, data, size, other.size);
            size += other.size;
            return this;
        }

        Writer message(int field, Writer value) {
            return bytes(field, value.data, value.size);
        }

        private Writer bytes(int field, byte[] value, int length) {
            varint(field << 3 | 2);
            varint(length);
            room(length);
            System.arraycopy(value, 0, data, size, length);
            size += length;
            return this;
        }

        private void varint(long value) {
            room(10);
            while ((value & ~0x7FL) != 0) {
                data[size++] = (byte) (value & 0x7F | 0x80);
                value >>>= 7;
            }
            data[size++] = (byte) value;
        }

        private void room(int more) {
            if (size + more > data.length) {
                data = Arrays.copyOf(data, Math.max(2 * data.length, size + more));
            }
        }

        int size() {
            return size;
        }

        byte[] data() {
            return data;
        }
    }

    /** Decodes one message: {@code while (next()) switch (field) ...}. Fields that are not read are skipped. */
    static final class Reader {
        private final byte[] data;
        private final int end;
        private int at;
        private int type;
        private boolean isOpen;
        int field;

        Reader(byte[] data, int begin, int end) {
            this.data = data;
            this.at = begin;
            this.end = end;
        }

        boolean next() {
            if (isOpen) {
                skip();
            }
            if (at >= end) {
                return false;
            }
            int tag = (int) varint();
            field = tag >>> 3;
            type = tag & 7;
            isOpen = true;
            return true;
        }

        long number() {
            isOpen = false;
            return varint();
        }

        String text() {
            int length = length();
            at += length;
            return new String(data, at - length, length, StandardCharsets.UTF_8);
        }

        byte[] bytes() {
            int length = length();
            at += length;
            return Arrays.copyOfRange(data, at - length, at);
        }

        /** Reads a packed repeated field. */
        long[] numbers() {
            Reader packed = part();
            long[] all = new long[packed.end - packed.at];
            int count = 0;
            while (packed.at < packed.end) {
                all[count++] = packed.varint();
            }
            return Arrays.copyOf(all, count);
        }

        /** Reads a nested message. */
        Reader part() {
            int length = length();
            at += length;
            return new Reader(data, at - length, at);
        }

        private int length() {
            isOpen = false;
            long length = varint();
            if (length < 0 || length > end - at) {
                throw new IllegalStateException("a field is longer than its message");
            }
            return (int) length;
        }

        private void skip() {
            switch (type) {
                case 0 -> number();
                case 1 -> at += 8;
                case 2 -> part();
                case 5 -> at += 4;
                default -> throw new IllegalStateException("unknown wire type " + type);
            }
            isOpen = false;
        }

        private long varint() {
            long value = 0;
            for (int shift = 0; shift < 64; shift += 7) {
                byte next = data[at++];
                value |= (long) (next & 0x7F) << shift;
                if (next >= 0) {
                    return value;
                }
            }
            throw new IllegalStateException("a number of more than 10 bytes");
        }
    }
}
