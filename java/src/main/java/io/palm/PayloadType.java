package io.palm;

import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.Optional;

/**
 * The type of a payload or result, which determines its encoding. A {@code byte[]} travels unchanged, a {@code String}
 * as UTF-8, a protobuf message in its wire format, and everything else as JSON, through the mapper of {@link Json}.
 *
 * <p>Create one for a generic type with {@code new PayloadType<List<Order>>() {}}, and keep it in a constant.
 *
 * @param <T> the type of the decoded values
 */
public class PayloadType<T> {
    private static final ClassValue<PayloadType<?>> OF_CLASS = new ClassValue<>() {
        @Override
        protected PayloadType<?> computeValue(Class<?> type) {
            return new PayloadType<>(type);
        }
    };

    private final Type type;
    /** Null unless the payload is a protobuf message. */
    private final Protobuf protobuf;
    /** Null unless the payload is JSON. */
    private final JsonReader json;

    /** Captures the type argument of an anonymous subclass. Throws IllegalArgumentException if it has no encoding. */
    protected PayloadType() {
        if (!(getClass().getGenericSuperclass() instanceof ParameterizedType generic)) {
            throw new IllegalArgumentException("a PayloadType needs a type argument, as in new PayloadType<List<String>>() {}");
        }
        type = generic.getActualTypeArguments()[0];
        protobuf = protobufReader(type);
        json = protobuf == null ? jsonReader(type) : null;
    }

    PayloadType(Type type) {
        this.type = type;
        protobuf = protobufReader(type);
        json = protobuf == null ? jsonReader(type) : null;
    }

    /** Returns the payload type for a class. Throws IllegalArgumentException if it has no encoding. */
    @SuppressWarnings("unchecked") // the cache holds each class's own type
    public static <T> PayloadType<T> of(Class<T> type) {
        return (PayloadType<T>) OF_CLASS.get(type);
    }

    /** Encodes a value according to its class. Throws IllegalArgumentException if it has no encoding. */
    public static byte[] encode(Object value) {
        if (value instanceof byte[] bytes) {
            return bytes;
        } else if (value instanceof Optional<?> optional && optional.isPresent()) {
            return encode(optional.get());
        } else if (value != null && Protobuf.encodes(value.getClass())) {
            return Protobuf.write(value);
        }
        String text = value instanceof String plain ? plain : Json.write(value);
        try {
            ByteBuffer encoded = StandardCharsets.UTF_8.newEncoder().encode(CharBuffer.wrap(text));
            byte[] bytes = new byte[encoded.remaining()];
            encoded.get(bytes);
            return bytes;
        } catch (CharacterCodingException error) {
            throw new IllegalArgumentException("a string contains an unpaired surrogate, which UTF-8 cannot represent", error);
        }
    }

    /** Decodes a payload. Throws IllegalArgumentException, naming the offending field, if it does not match the type. */
    @SuppressWarnings("unchecked") // the decoder was built for T
    public final T decode(byte[] payload) {
        if (json != null) {
            return (T) json.read(text(payload));
        }
        Object value = payload;
        if (protobuf != null) {
            value = protobuf.read(payload);
        } else if (unwrapped(type) == String.class) {
            value = text(payload);
        }
        return (T) (Types.raw(type) == Optional.class ? Optional.of(value) : value);
    }

    @Override
    public String toString() {
        return type.getTypeName();
    }

    /** Returns why no payload can be decoded, if the type needs Jackson 3. Otherwise null. */
    final String refusal() {
        return json == null ? null : json.refusal();
    }

    /** Decodes the result of a function that has already run. A null result means that it returned nothing. */
    @SuppressWarnings("unchecked") // T is an Optional
    final T decodeResult(byte[] result) {
        if (result == null || type == Void.class) {
            return Types.raw(type) == Optional.class ? (T) Optional.empty() : null;
        }
        try {
            return decode(result);
        } catch (IllegalArgumentException error) {
            throw new PalmException.MessageFailed("the result is not a valid " + this + ": " + error.getMessage(), false);
        }
    }

    static String text(byte[] payload) {
        try {
            return StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(payload)).toString();
        } catch (CharacterCodingException error) {
            throw new IllegalArgumentException("the bytes are not UTF-8 text", error);
        }
    }

    /** {@code Optional<String>} is plain text, like Python's {@code str | None}. */
    private static Class<?> unwrapped(Type type) {
        return Types.raw(Types.raw(type) == Optional.class ? Types.argument(type, 0) : type);
    }

    private static Protobuf protobufReader(Type type) {
        Class<?> raw = unwrapped(type);
        return Protobuf.encodes(raw) ? new Protobuf(raw) : null;
    }

    private static JsonReader jsonReader(Type type) {
        Class<?> raw = unwrapped(type);
        return raw == String.class || raw == Void.class || raw.isAssignableFrom(byte[].class) ? null : new JsonReader(type);
    }
}
