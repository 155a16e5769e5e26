package io.palm;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/** The subset of protobuf that protos/worker.proto and protos/gateway.proto use. It avoids a 2 MB dependency. */
final class Wire {
    private static final int MAX_REUSED_BYTES = 1 << 16;

    private Wire() {}

    /** Encodes one message. Zero numbers and empty strings are omitted, as in protobuf. */
    static final class Writer {
        /** The size of a frame's length prefix. */
        static final int LENGTH = 4;

        private byte[] data = new byte[256];
        private int size;

        /** Starts an empty frame. {@link #framed} fills in its length prefix. */
        Writer frame() {
            if (data.length > MAX_REUSED_BYTES) {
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

        Writer flag(int field, boolean value) {
            return number(field, value ? 1 : 0);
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
            reserve(other.size);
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
            reserve(length);
            System.arraycopy(value, 0, data, size, length);
            size += length;
            return this;
        }

        private void varint(long value) {
            reserve(10);
            while ((value & ~0x7FL) != 0) {
                data[size++] = (byte) (value & 0x7F | 0x80);
                value >>>= 7;
            }
            data[size++] = (byte) value;
        }

        private void reserve(int more) {
            if (size + more > data.length) {
                data = Arrays.copyOf(data, Math.max(2 * data.length, size + more));
            }
        }

        int size() {
            return size;
        }

        void truncate(int newSize) {
            size = newSize;
        }

        byte[] data() {
            return data;
        }
    }

    /** Decodes one message: {@code while (next()) switch (field) ...}. Fields that are not read are skipped. */
    static final class Reader {
        private final byte[] data;
        private final int end;
        private int position;
        private int type;
        private boolean isUnread;
        int field;

        Reader(byte[] data, int begin, int end) {
            this.data = data;
            this.position = begin;
            this.end = end;
        }

        boolean next() {
            if (isUnread) {
                skip();
            }
            if (position >= end) {
                return false;
            }
            int tag = (int) varint();
            field = tag >>> 3;
            type = tag & 7;
            isUnread = true;
            return true;
        }

        long number() {
            isUnread = false;
            return varint();
        }

        /** Reads a sint64. */
        long signedNumber() {
            long zigzag = number();
            return zigzag >>> 1 ^ -(zigzag & 1);
        }

        String text() {
            int length = length();
            position += length;
            return new String(data, position - length, length, StandardCharsets.UTF_8);
        }

        byte[] bytes() {
            int length = length();
            position += length;
            return Arrays.copyOfRange(data, position - length, position);
        }

        /** Reads a packed repeated field. */
        long[] numbers() {
            Reader packed = nested();
            long[] all = new long[packed.end - packed.position];
            int count = 0;
            while (packed.position < packed.end) {
                all[count++] = packed.varint();
            }
            return Arrays.copyOf(all, count);
        }

        /** Reads a nested message. */
        Reader nested() {
            int length = length();
            position += length;
            return new Reader(data, position - length, position);
        }

        private int length() {
            isUnread = false;
            long length = varint();
            if (length < 0 || length > end - position) {
                throw new IllegalStateException("a field is longer than its message");
            }
            return (int) length;
        }

        private void skip() {
            switch (type) {
                case 0 -> number();
                case 1 -> position += 8;
                case 2 -> nested();
                case 5 -> position += 4;
                default -> throw new IllegalStateException("unknown wire type " + type);
            }
            isUnread = false;
        }

        private long varint() {
            long value = 0;
            for (int shift = 0; shift < 64; shift += 7) {
                byte next = data[position++];
                value |= (long) (next & 0x7F) << shift;
                if (next >= 0) {
                    return value;
                }
            }
            throw new IllegalStateException("a varint is longer than 10 bytes");
        }
    }
}
