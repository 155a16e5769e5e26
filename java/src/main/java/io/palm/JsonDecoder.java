package io.palm;

import io.palm.Json.Numeral;
import io.palm.Json.Utf8Bytes;
import java.lang.reflect.Array;
import java.lang.reflect.Constructor;
import java.lang.reflect.GenericArrayType;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.RecordComponent;
import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.charset.StandardCharsets;
import java.time.DateTimeException;
import java.time.LocalDate;
import java.time.OffsetDateTime;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.Collection;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.function.Function;

/** Converts parsed JSON to one Java type, and validates it. */
@FunctionalInterface
interface JsonDecoder {
    /** Converts a result of {@link Json#parse}. Throws {@link Mismatch} if it does not fit the type. */
    Object decode(Object json);

    /** Returns the decoder for a type. Throws IllegalArgumentException if the type or a part of it is not supported. */
    static JsonDecoder of(Type type) {
        return new Builder().build(type);
    }

    static IllegalArgumentException unsupported(String type) {
        return new IllegalArgumentException("PALM has no encoding for " + type + ": use a record, String, number, List, Set, Map or byte[]");
    }

    /** Decodes a part of a larger value. {@code step} is its location there, such as {@code .name}. */
    default Object decodeAt(Object step, Object json) {
        try {
            return decode(json);
        } catch (Mismatch error) {
            throw new Mismatch(error.problem, (step instanceof Integer ? "[" + step + "]" : "." + step) + error.path);
        }
    }

    /** A value does not fit its type. The message gives its location, such as {@code $.items[2].price}. */
    final class Mismatch extends IllegalArgumentException {
        private static final long serialVersionUID = 1;
        private final String problem;
        private final String path;

        Mismatch(String problem, String path) {
            super(problem + " at $" + path);
            this.problem = problem;
            this.path = path;
        }
    }

    /** Builds the decoders for a type and its parts. */
    final class Builder {
        /** The record types seen so far, which lets a record refer to itself. */
        private final Map<Class<?>, JsonDecoder> records = new HashMap<>();

        private JsonDecoder build(Type type) {
            Class<?> raw = Types.raw(type);
            if (raw == Object.class) {
                return Builder::untyped;
            } else if (raw == Optional.class) {
                JsonDecoder present = build(Types.argument(type, 0));
                return json -> json == null ? Optional.empty() : Optional.of(present.decode(json));
            } else if (raw == List.class || raw == Collection.class || raw == Set.class) {
                JsonDecoder item = build(Types.argument(type, 0));
                return json -> raw == Set.class ? new LinkedHashSet<>(items(json, item)) : items(json, item);
            } else if (raw == Map.class) {
                return map(Types.raw(Types.argument(type, 0)), build(Types.argument(type, 1)));
            } else if (raw.isArray() && raw != byte[].class) {
                Type item = type instanceof GenericArrayType array ? array.getGenericComponentType() : raw.getComponentType();
                return array(raw.getComponentType(), build(item));
            } else if (raw.isRecord()) {
                return record(raw);
            }
            return scalar(raw);
        }

        private JsonDecoder record(Class<?> type) {
            if (type.getTypeParameters().length > 0) {
                throw unsupported("the generic record " + type.getName());
            }
            if (records.putIfAbsent(type, json -> records.get(type).decode(json)) != null) {
                return records.get(type);
            }
            RecordComponent[] components = type.getRecordComponents();
            List<JsonDecoder> decoders = Arrays.stream(components).map(member -> build(member.getGenericType())).toList();
            Constructor<?> constructor = canonicalConstructor(type);
            records.put(type, json -> {
                Map<?, ?> fields = expect(Map.class, "an object", json);
                Object[] values = new Object[components.length];
                for (int i = 0; i < values.length; i++) {
                    String name = components[i].getName();
                    if (!fields.containsKey(name) && components[i].getType() != Optional.class) {
                        throw new Mismatch("missing field " + name, "");
                    }
                    values[i] = decoders.get(i).decodeAt(name, fields.get(name));
                }
                try {
                    return constructor.newInstance(values);
                } catch (InvocationTargetException rejected) {
                    throw new Mismatch(type.getSimpleName() + " rejected the value (" + rejected.getCause() + ")", "");
                } catch (ReflectiveOperationException error) {
                    throw new IllegalStateException(error);
                }
            });
            return records.get(type);
        }

        private static Constructor<?> canonicalConstructor(Class<?> type) {
            try {
                Constructor<?> constructor = type.getDeclaredConstructor(
                    Arrays.stream(type.getRecordComponents()).map(RecordComponent::getType).toArray(Class<?>[]::new));
                constructor.setAccessible(true); // the record may not be public
                return constructor;
            } catch (NoSuchMethodException error) {
                throw new IllegalStateException(error);
            }
        }

        private static JsonDecoder map(Class<?> keyType, JsonDecoder value) {
            JsonDecoder key = scalar(keyType == Object.class ? String.class : keyType);
            boolean hasIntegerKeys = List.of(Short.class, Integer.class, Long.class, BigInteger.class).contains(keyType);
            return json -> {
                Map<?, ?> fields = expect(Map.class, "an object", json);
                Map<Object, Object> map = new LinkedHashMap<>();
                fields.forEach((name, field) -> map.put(
                    key.decodeAt(name, hasIntegerKeys ? new Numeral((String) name, true) : name), value.decodeAt(name, field)));
                return map;
            };
        }

        private static JsonDecoder array(Class<?> itemType, JsonDecoder item) {
            return json -> {
                List<Object> items = items(json, item);
                Object array = Array.newInstance(itemType, items.size());
                for (int i = 0; i < items.size(); i++) {
                    Array.set(array, i, items.get(i));
                }
                return array;
            };
        }

        private static List<Object> items(Object json, JsonDecoder decoder) {
            List<Object> items = new ArrayList<>();
            for (Object item : expect(List.class, "an array", json)) {
                items.add(decoder.decodeAt(items.size(), item));
            }
            return items;
        }

        private static JsonDecoder scalar(Class<?> type) {
            if (type.isEnum()) {
                Map<String, Object> constants = new LinkedHashMap<>();
                Arrays.stream(type.getEnumConstants()).forEach(member -> constants.put(((Enum<?>) member).name(), member));
                return string("one of " + constants.keySet(), constants::get);
            }
            return switch (type.getTypeName()) {
                case "boolean", "java.lang.Boolean" -> json -> expect(Boolean.class, "a boolean", json);
                case "short", "java.lang.Short" -> number("a 16-bit integer", Short::valueOf);
                case "int", "java.lang.Integer" -> number("a 32-bit integer", Integer::valueOf);
                case "long", "java.lang.Long" -> number("a 64-bit integer", Long::valueOf);
                case "java.math.BigInteger" -> number("an integer", BigInteger::new);
                case "float", "java.lang.Float" -> number("a 32-bit float", text -> finite(Float.valueOf(text)));
                case "double", "java.lang.Double" -> number("a 64-bit float", text -> finite(Double.valueOf(text)));
                case "java.lang.String" -> json -> expect(String.class, "a string", json);
                case "byte[]" -> json -> json instanceof Utf8Bytes bytes
                    ? bytes.text().getBytes(StandardCharsets.UTF_8)
                    : string("base64", Builder::fromBase64).decode(json);
                case "java.util.UUID" -> string("a UUID", text -> text.length() == 36 ? UUID.fromString(text) : null);
                case "java.time.LocalDate" -> string("a date", LocalDate::parse);
                case "java.time.Instant" -> string("a time with a UTC offset", text -> OffsetDateTime.parse(text).toInstant());
                case "java.math.BigDecimal" -> json -> number("a decimal number", BigDecimal::new)
                    .decode(json instanceof String text ? new Numeral(text, false) : json);
                default -> throw unsupported(type.getTypeName());
            };
        }

        /** Also reads the URL-safe alphabet, which pydantic writes. */
        /** Also reads the hexadecimal form in which a query on PostgreSQL sends {@code bytea}. */
        private static byte[] fromBase64(String text) {
            if (text.startsWith("\\x")) {
                return HexFormat.of().parseHex(text, 2, text.length());
            }
            return Base64.getDecoder().decode(text.replace('-', '+').replace('_', '/'));
        }

        private static Object untyped(Object json) {
            if (json instanceof Utf8Bytes bytes) {
                return bytes.text();
            } else if (json instanceof Numeral number && number.isInteger()) {
                BigInteger integer = new BigInteger(number.text());
                return integer.bitLength() < Long.SIZE ? (Object) integer.longValue() : integer;
            } else if (json instanceof Numeral) {
                return scalar(Double.class).decode(json);
            } else if (json instanceof List) {
                return items(json, Builder::untyped);
            }
            return json instanceof Map ? map(String.class, Builder::untyped).decode(json) : json;
        }

        private static Number finite(Number number) {
            return Double.isFinite(number.doubleValue()) ? number : null;
        }

        private static JsonDecoder number(String expected, Function<String, Object> parse) {
            return json -> parsed(expected, expect(Numeral.class, expected, json).text(), parse);
        }

        private static JsonDecoder string(String expected, Function<String, Object> parse) {
            return json -> parsed(expected, expect(String.class, expected, json), parse);
        }

        /** Applies {@code parse}, which rejects a text by throwing or by returning null. */
        private static Object parsed(String expected, String text, Function<String, Object> parse) {
            Object value;
            try {
                value = parse.apply(text);
            } catch (IllegalArgumentException | DateTimeException rejected) {
                value = null;
            }
            if (value == null) {
                throw new Mismatch("expected " + expected, ""); // the text may be secret
            }
            return value;
        }

        static <T> T expect(Class<T> type, String expected, Object json) {
            if (json instanceof Utf8Bytes bytes) {
                return expect(type, expected, bytes.text());
            } else if (type.isInstance(json)) {
                return type.cast(json);
            }
            String actual = json instanceof Map ? "an object" : json instanceof List ? "an array"
                : json instanceof String ? "a string" : json instanceof Numeral ? "a number" : String.valueOf(json);
            throw new Mismatch("expected " + expected + ", got " + actual, "");
        }
    }
}
