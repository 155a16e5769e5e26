package io.palm;

import java.math.BigDecimal;
import java.math.MathContext;
import java.math.RoundingMode;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** JSON syntax: a strict parser, and strings and floats in the notation that PALM's Python library writes. */
final class Json {
    /** Bounds the recursion, so that deep or cyclic values cause an error instead of a stack overflow. */
    static final int MAX_DEPTH = 256;
    /** Python's limit. Converting a longer number takes quadratic time. */
    private static final int MAX_NUMBER_CHARS = 4300;
    /** White space that follows a string which stands for bytes. Python's palm.payloads.marks defines these marks. */
    static final String BASE64_MARK = "\t \t   ";
    private static final String UTF8_MARK = "\t \t  \t";
    private static final String ESCAPED = "\"\\\b\f\n\r\t";
    private static final String ESCAPES = "\"\\bfnrt";

    /** A number as it was written, so that no precision is lost before its type is known. */
    record Numeral(String text, boolean isInteger) {}

    /** Bytes that pydantic has written as text, and not in base64. */
    record Utf8Bytes(String text) {}

    private final String text;
    private int position;

    private Json(String text) {
        this.text = text;
    }

    /** Returns a Map, List, String, Utf8Bytes, Numeral, Boolean or null. Throws IllegalArgumentException for malformed JSON. */
    static Object parse(String text) {
        Json parser = new Json(text);
        Object value = parser.value(0);
        parser.skipSpace();
        if (parser.position < text.length()) {
            throw parser.expected("the end");
        }
        return value;
    }

    static void writeString(StringBuilder out, String value) {
        out.append('"');
        for (int i = 0; i < value.length(); i++) {
            char next = value.charAt(i);
            if (next >= ' ' && next != '"' && next != '\\') {
                out.append(next);
            } else if (ESCAPED.indexOf(next) >= 0) {
                out.append('\\').append(ESCAPES.charAt(ESCAPED.indexOf(next)));
            } else {
                out.append(String.format("\\u%04x", (int) next));
            }
        }
        out.append('"');
    }

    /** Writes a finite number with the fewest digits that identify it, as in 2.0, 0.00001 and 1e16. */
    static void writeDouble(StringBuilder out, double value) {
        if (value == 0) {
            out.append(value);
            return;
        }
        BigDecimal number = shortest(Math.abs(value));
        String digits = number.unscaledValue().toString();
        int exponent = digits.length() - number.scale() - 1;
        out.append(value < 0 ? "-" : "");
        if (-5 <= exponent && exponent < 16) {
            out.append(number.toPlainString()).append(number.scale() > 0 ? "" : ".0");
        } else {
            out.append(digits.charAt(0)).append(digits.length() > 1 ? "." : "").append(digits.substring(1)).append('e').append(exponent);
        }
    }

    /** Before Java 19, Double.toString sometimes writes too many digits: 2e23 becomes 1.9999999999999998E23. */
    private static BigDecimal shortest(double value) {
        BigDecimal number = BigDecimal.valueOf(value).stripTrailingZeros();
        if (number.precision() <= 15) {
            return number;
        }
        BigDecimal exact = new BigDecimal(value);
        for (int digits = 15; ; digits++) { // 17 digits identify every double
            number = exact.round(new MathContext(digits, RoundingMode.HALF_EVEN));
            if (Double.parseDouble(number.toString()) == value) {
                return number.stripTrailingZeros();
            }
        }
    }

    private Object value(int depth) {
        if (depth > MAX_DEPTH) {
            throw new IllegalArgumentException("JSON is nested more than " + MAX_DEPTH + " levels deep");
        }
        if (token("{")) {
            return object(depth);
        } else if (token("[")) {
            return array(depth);
        } else if (token("\"")) {
            String value = string();
            return text.startsWith(UTF8_MARK, position) ? new Utf8Bytes(value) : value;
        } else if (token("true")) {
            return true;
        } else if (token("false")) {
            return false;
        }
        return token("null") ? null : number();
    }

    private Map<String, Object> object(int depth) {
        Map<String, Object> fields = new LinkedHashMap<>();
        if (!token("}")) {
            do {
                require("\"");
                String key = string();
                require(":");
                fields.put(key, value(depth + 1));
            } while (token(","));
            require("}");
        }
        return fields;
    }

    private List<Object> array(int depth) {
        List<Object> items = new ArrayList<>();
        if (!token("]")) {
            do {
                items.add(value(depth + 1));
            } while (token(","));
            require("]");
        }
        return items;
    }

    private String string() {
        StringBuilder value = new StringBuilder();
        while (position < text.length() && text.charAt(position) >= ' ') {
            char next = text.charAt(position++);
            if (next == '"') {
                return value.toString();
            }
            value.append(next == '\\' ? escaped() : next);
        }
        throw expected("a closing quote");
    }

    private char escaped() {
        if (skipOneOf("/")) {
            return '/';
        } else if (skipOneOf(ESCAPES)) {
            return ESCAPED.charAt(ESCAPES.indexOf(text.charAt(position - 1)));
        } else if (!skipOneOf("u")) {
            throw expected("an escape sequence");
        }
        for (int i = 0; i < 4; i++) {
            if (!skipOneOf("0123456789abcdefABCDEF")) {
                throw expected("a hexadecimal digit");
            }
        }
        return (char) Integer.parseInt(text, position - 4, position, 16);
    }

    private Numeral number() {
        int start = position;
        skipOneOf("-");
        if (!skipOneOf("0")) {
            requireDigits("a value");
        }
        int integerEnd = position;
        if (skipOneOf(".")) {
            requireDigits("a digit");
        }
        if (skipOneOf("eE")) {
            skipOneOf("+-");
            requireDigits("a digit");
        }
        if (position - start > MAX_NUMBER_CHARS) {
            throw new IllegalArgumentException("a number is longer than " + MAX_NUMBER_CHARS + " characters");
        }
        return new Numeral(text.substring(start, position), position == integerEnd);
    }

    private void requireDigits(String description) {
        int start = position;
        while (position < text.length() && '0' <= text.charAt(position) && text.charAt(position) <= '9') {
            position++;
        }
        if (position == start) {
            throw expected(description);
        }
    }

    private void require(String token) {
        if (!token(token)) {
            throw expected(token);
        }
    }

    /** Skips white space, and then the token if it comes next. */
    private boolean token(String token) {
        skipSpace();
        boolean isNext = text.startsWith(token, position);
        position += isNext ? token.length() : 0;
        return isNext;
    }

    private void skipSpace() {
        while (position < text.length() && " \t\r\n".indexOf(text.charAt(position)) >= 0) {
            position++;
        }
    }

    private boolean skipOneOf(String characters) {
        boolean isNext = position < text.length() && characters.indexOf(text.charAt(position)) >= 0;
        position += isNext ? 1 : 0;
        return isNext;
    }

    private IllegalArgumentException expected(String description) {
        return new IllegalArgumentException("malformed JSON: expected " + description + " at character " + position);
    }
}
