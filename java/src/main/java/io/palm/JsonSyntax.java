package io.palm;

import com.fasterxml.jackson.core.Base64Variant;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.io.NumberOutput;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.core.util.JsonParserDelegate;
import com.fasterxml.jackson.databind.node.TextNode;
import java.io.IOException;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Base64;
import java.util.Collections;
import java.util.HexFormat;
import java.util.IdentityHashMap;
import java.util.Set;

/** Reads and writes bytes and floats in the notation of PALM's Python library, with any mapper. */
final class JsonSyntax {
    /** White space that follows a string which stands for bytes. Python's palm.payloads.marks defines these marks. */
    private static final String BASE64_MARK = "\t \t   ";
    private static final String UTF8_MARK = "\t \t  \t";

    private JsonSyntax() {}

    /** Decodes base64 in either alphabet, or the hexadecimal form in which a query on PostgreSQL sends {@code bytea}. */
    static byte[] parseBytes(String text) {
        if (text.startsWith("\\x")) {
            return HexFormat.of().parseHex(text, 2, text.length());
        }
        return Base64.getDecoder().decode(text.replace('-', '+').replace('_', '/'));
    }

    /** Formats a number with the fewest digits that identify it, as in 2.0, 0.00001 and 1e16. */
    static String formatDouble(double value) {
        if (!Double.isFinite(value)) {
            throw new IllegalArgumentException("JSON cannot represent " + value + ": use null instead");
        }
        String shortest = NumberOutput.toString(value, true); // before Java 19, Double.toString sometimes writes more digits
        if (shortest.indexOf('E') < 0) {
            return shortest;
        }
        BigDecimal number = new BigDecimal(shortest).stripTrailingZeros();
        int exponent = number.precision() - number.scale() - 1;
        if (-5 <= exponent && exponent < 16) {
            return number.toPlainString() + (number.scale() > 0 ? "" : ".0");
        }
        return shortest.replace(".0E", "E").replace('E', 'e');
    }

    /** A parser that recognizes the strings in which pydantic writes bytes as text. */
    static final class Parser extends JsonParserDelegate {
        private final String source;
        /**
         * The marked strings so far, or null if the source has none. They are kept by identity, because Jackson may
         * buffer a string before it knows its type.
         */
        private final Set<String> marked;

        Parser(JsonParser parser, String source) {
            super(parser);
            this.source = source;
            marked = source.contains(UTF8_MARK) ? Collections.newSetFromMap(new IdentityHashMap<>()) : null;
        }

        boolean hasMarks() {
            return marked != null;
        }

        /** Returns the bytes that a string of this source stands for. */
        byte[] bytesOf(String text) {
            return marked != null && marked.contains(text) ? text.getBytes(StandardCharsets.UTF_8) : parseBytes(text);
        }

        /** Returns the current scalar token as JSON, with its mark. A number keeps its digits. */
        String scalarAsJson() throws IOException {
            String text = getText();
            if (!hasToken(JsonToken.VALUE_STRING)) {
                return text;
            }
            return TextNode.valueOf(text) + (marked != null && marked.contains(text) ? UTF8_MARK : "");
        }

        @Override
        public boolean hasTextCharacters() {
            return marked == null && super.hasTextCharacters();
        }

        @Override
        public String getText() throws IOException {
            String text = super.getText();
            if (marked != null && hasToken(JsonToken.VALUE_STRING) && source.startsWith(UTF8_MARK, (int) currentLocation().getCharOffset())) {
                marked.add(text);
            }
            return text;
        }

        @Override
        public byte[] getBinaryValue(Base64Variant variant) throws IOException {
            return hasToken(JsonToken.VALUE_STRING) ? bytesOf(getText()) : super.getBinaryValue(variant);
        }
    }

    static final class Generator extends JsonGeneratorDelegate {
        Generator(JsonGenerator generator) {
            super(generator, false);
        }

        @Override
        public void writeNumber(double value) throws IOException {
            delegate.writeNumber(formatDouble(value));
        }

        @Override
        public void writeNumber(float value) throws IOException {
            writeNumber(Double.parseDouble(Float.toString(value))); // widening would turn 0.1f into 0.10000000149011612
        }

        @Override
        public void writeArray(double[] values, int offset, int length) throws IOException {
            writeStartArray();
            for (int i = offset; i < offset + length; i++) {
                writeNumber(values[i]);
            }
            writeEndArray();
        }

        @Override
        public void writeBinary(Base64Variant variant, byte[] data, int offset, int length) throws IOException {
            writeString(Base64.getEncoder().encodeToString(Arrays.copyOfRange(data, offset, offset + length)));
            writeRaw(length > 0 ? BASE64_MARK : "");
        }
    }
}
