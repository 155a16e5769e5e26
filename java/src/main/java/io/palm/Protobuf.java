package io.palm;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.Optional;

/** Encodes generated protobuf messages in their wire format. It uses reflection, so that the library does not depend on protobuf. */
final class Protobuf {
    /** The interface of all messages, in the full and in the lite runtime. */
    private static final String MESSAGE = "com.google.protobuf.MessageLite";

    /** The method {@code toByteArray} of each message class, and nothing for any other class. */
    private static final ClassValue<Optional<Method>> WRITERS = new ClassValue<>() {
        @Override
        protected Optional<Method> computeValue(Class<?> type) {
            try {
                Class<?> message = Class.forName(MESSAGE, false, type.getClassLoader());
                return message.isAssignableFrom(type) ? Optional.of(message.getMethod("toByteArray")) : Optional.empty();
            } catch (ReflectiveOperationException withoutProtobuf) {
                return Optional.empty();
            }
        }
    };

    private final Method parseFrom;

    /** Creates a reader for a message class. Throws IllegalArgumentException if protoc has not generated the class. */
    Protobuf(Class<?> type) {
        try {
            parseFrom = type.getMethod("parseFrom", byte[].class);
        } catch (NoSuchMethodException missing) {
            throw new IllegalArgumentException("PALM cannot read a " + type.getTypeName() + ": use a message class that protoc has generated");
        }
    }

    /** Returns whether a class is a protobuf message, unless the program's own mapper sends it as JSON. */
    static boolean encodes(Class<?> type) {
        return WRITERS.get(type).isPresent() && !Json.isCustomized(type);
    }

    static byte[] write(Object message) {
        return (byte[]) invoke(WRITERS.get(message.getClass()).orElseThrow(), message, "cannot write the protobuf message");
    }

    /** Throws IllegalArgumentException if the payload is not a valid message. */
    Object read(byte[] payload) {
        return invoke(parseFrom, null, "the bytes are not valid protobuf", (Object) payload);
    }

    private static Object invoke(Method method, Object target, String problem, Object... arguments) {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException failed) {
            if (failed.getCause() instanceof Error error) { // such as OutOfMemoryError, for which the payload is not to blame
                throw error;
            }
            throw new IllegalArgumentException(problem + ": " + failed.getCause().getMessage(), failed.getCause());
        } catch (IllegalAccessException hidden) {
            throw new IllegalArgumentException("PALM cannot use " + method + ": export its package from its module", hidden);
        }
    }
}
