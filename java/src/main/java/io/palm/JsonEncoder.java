package io.palm;

import java.lang.reflect.Array;
import java.lang.reflect.Method;
import java.lang.reflect.RecordComponent;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Instant;
import java.time.LocalDate;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeFormatterBuilder;
import java.util.Base64;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.stream.IntStream;

/** Writes a value as JSON according to its class. Throws IllegalArgumentException if it has no JSON form. */
final class JsonEncoder {
    /** Caches each record class's accessors, because looking them up costs more than encoding. */
    private static final ClassValue<Map<String, Method>> ACCESSORS = new ClassValue<>() {
        @Override
        protected Map<String, Method> computeValue(Class<?> type) {
            Map<String, Method> accessors = new LinkedHashMap<>();
            for (RecordComponent component : type.getRecordComponents()) {
                Method accessor = component.getAccessor();
                accessor.setAccessible(true); // the record may not be public
                accessors.put(component.getName(), accessor);
            }
            return accessors;
        }
    };

    /** Python writes fractions of a second with six digits, where Java would use three if it can. */
    private static final DateTimeFormatter MICROSECONDS = new DateTimeFormatterBuilder().appendInstant(6).toFormatter();

    private final StringBuilder out = new StringBuilder();

    private JsonEncoder() {}

    static String encode(Object value) {
        JsonEncoder encoder = new JsonEncoder();
        encoder.write(value, 0);
        return encoder.out.toString();
    }

    private void write(Object value, int depth) {
        if (depth > Json.MAX_DEPTH) {
            throw new IllegalArgumentException("a value contains itself, or is nested more than " + Json.MAX_DEPTH + " levels deep");
        }
        if (value == null || value instanceof Boolean || isInteger(value)) {
            out.append(value);
        } else if (value instanceof Double || value instanceof Float) {
            // Widening would turn 0.1f into 0.10000000149011612.
            double number = value instanceof Double wide ? wide : Double.parseDouble(value.toString());
            if (!Double.isFinite(number)) {
                throw new IllegalArgumentException("JSON cannot represent " + value + ": use null instead");
            }
            Json.writeDouble(out, number);
        } else if (value instanceof Optional<?> optional) {
            write(optional.orElse(null), depth + 1);
        } else if (value instanceof Map<?, ?> map) {
            writeObject(map, depth);
        } else if (value instanceof Record) {
            writeObject(fields(value), depth);
        } else if (value instanceof Collection<?> items) {
            writeArray(items, depth);
        } else if (value.getClass().isArray() && !(value instanceof byte[])) {
            writeArray(IntStream.range(0, Array.getLength(value)).mapToObj(i -> Array.get(value, i)).toList(), depth);
        } else {
            Json.writeString(out, string(value));
            out.append(value instanceof byte[] bytes && bytes.length > 0 ? Json.BASE64_MARK : "");
        }
    }

    private void writeObject(Map<?, ?> fields, int depth) {
        out.append('{');
        String separator = "";
        for (Map.Entry<?, ?> field : fields.entrySet()) {
            Object key = field.getKey();
            Json.writeString(out.append(separator), isInteger(key) ? key.toString() : string(key));
            out.append(':');
            write(field.getValue(), depth + 1);
            separator = ",";
        }
        out.append('}');
    }

    private void writeArray(Collection<?> items, int depth) {
        out.append('[');
        String separator = "";
        for (Object item : items) {
            out.append(separator);
            write(item, depth + 1);
            separator = ",";
        }
        out.append(']');
    }

    private static Map<String, Object> fields(Object record) {
        Map<String, Object> fields = new LinkedHashMap<>();
        ACCESSORS.get(record.getClass()).forEach((name, accessor) -> {
            try {
                fields.put(name, accessor.invoke(record));
            } catch (ReflectiveOperationException error) {
                throw new IllegalArgumentException("cannot read " + accessor, error);
            }
        });
        return fields;
    }

    private static boolean isInteger(Object value) {
        return value instanceof Integer || value instanceof Long || value instanceof Short || value instanceof BigInteger;
    }

    private static String string(Object value) {
        if (value instanceof byte[] bytes) {
            return Base64.getEncoder().encodeToString(bytes);
        } else if (value instanceof Instant time && time.getNano() > 0 && time.getNano() % 1000 == 0) {
            return MICROSECONDS.format(time);
        } else if (value instanceof Enum<?> constant) {
            return constant.name();
        } else if (value instanceof String || value instanceof UUID || value instanceof BigDecimal
                || value instanceof LocalDate || value instanceof Instant) {
            return value.toString();
        }
        throw JsonDecoder.unsupported(value == null ? "a null key" : value.getClass().getName());
    }
}
