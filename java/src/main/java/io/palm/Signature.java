package io.palm;

import io.palm.Wire.Reader;
import java.lang.reflect.Method;
import java.lang.reflect.Type;
import java.lang.reflect.TypeVariable;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;

/** The declared types of a function: how a payload becomes its arguments, and whether it returns several results. */
final class Signature {
    /** Whether the function is a reducer that takes two payloads. */
    final boolean folds;
    final boolean mayReturnNothing;
    /** Whether a returned collection is one JSON result, rather than a result for each item. */
    private final boolean returnsOneValue;
    /** Whether the declared type asks for a result for each item, whatever the class of the returned value. */
    private final boolean returnsItems;
    private final boolean takesTerm;
    /** Whether the function takes {@link Part} objects instead of plain results. */
    private final boolean takesPartObjects;
    /** The type of each payload or part. Null if {@link #named} is set. */
    private final PayloadType<?> payloadType;
    private final NamedParameters named;
    /** Why every call fails, if a type needs Jackson 3. Otherwise null. The server's other functions still work. */
    private final String refusal;

    /** Throws IllegalArgumentException if the method's types do not suit its role in the server. */
    Signature(PalmServer server, String name, Method method, Types types, boolean isBatch) {
        PalmServer.Kind kind = server == null ? PalmServer.Kind.REGISTERED : server.kind();
        boolean gathers = kind == PalmServer.Kind.SCATTER_GATHER && name.equals("gather");
        boolean scatters = kind == PalmServer.Kind.SCATTER_GATHER && name.equals("scatter");
        takesTerm = name.equals("on_term");
        boolean joins = !takesTerm && (gathers || kind == PalmServer.Kind.SINK && server.join() == PalmServer.Join.ZIP);
        folds = kind == PalmServer.Kind.REDUCE && !name.equals("key") && !takesTerm;
        takesPartObjects = gathers && server.partial() == PalmServer.Partial.SHOW;

        Type[] parameters = Arrays.stream(method.getGenericParameterTypes()).map(types::resolve).toArray(Type[]::new);
        boolean hasNames = parameters.length != 1 || method.getParameters()[0].isAnnotationPresent(Param.class);
        named = takesTerm || folds || joins || isBatch || !hasNames ? null : new NamedParameters(method, parameters);
        Type payload = parameters.length == 0 ? Object.class : parameters[0];
        if (takesTerm) {
            require(parameters.length == 1 && payload == long.class, "it must take (long)");
        } else if (folds) {
            require(parameters.length == 2 && payload.equals(parameters[1]), "a reducer must take two parameters of the same type");
        } else if (joins || isBatch) {
            require(parameters.length == 1 && Types.raw(payload) == List.class, "it must take one List");
            require(!hasNames, "@Param does not apply to a batch or to parts: take a List of records");
            payload = Types.argument(joins && isBatch ? Types.argument(payload, 0) : payload, 0);
            require(!takesPartObjects || payload == Part.class, "it must take (List<Part>)");
        } else {
            require(!(payload instanceof TypeVariable), "its parameter has the type variable " + payload + ": override it with a concrete type");
        }
        if (Arrays.stream(parameters).anyMatch(Types::hasErasedArgument)) { // not refused, because it works for strings, longs and maps
            System.err.println("palm: " + name + " gets plain JSON values, because the server's type argument is not known at run time: "
                + "serve a subclass that names it, as in new " + method.getDeclaringClass().getSimpleName() + "<UUID>() {}");
        }
        payloadType = named != null ? null : new PayloadType<>(takesPartObjects ? byte[].class : payload);

        Type result = types.resolve(method.getGenericReturnType());
        mayReturnNothing = List.of(void.class, Void.class, Optional.class).contains(Types.raw(result));
        if (isBatch) {
            require(List.class.isAssignableFrom(Types.raw(result)) || Types.raw(result).isAssignableFrom(List.class), "it must return a List");
            result = Types.argument(result, 0);
        }
        while (Types.raw(result) == Optional.class) {
            result = Types.argument(result, 0);
        }
        Class<?> raw = Types.raw(result);
        boolean isIterable = Iterable.class.isAssignableFrom(raw);
        returnsItems = raw == Iterable.class || raw == Iterator.class || raw == Stream.class || scatters && (isIterable || raw == Object.class);
        boolean hasItems = returnsItems || isIterable && !Types.isOneValue(raw) && isUntyped(Types.argument(result, 0));
        Type encoded = hasItems ? Types.argument(result, 0) : result;
        returnsOneValue = !hasItems && !isUntyped(result) || folds && Types.raw(types.resolve(method.getGenericReturnType())) == Types.raw(payload);

        boolean isJson = !isUntyped(encoded) && encoded != String.class && !Protobuf.encodes(Types.raw(encoded));
        String unwritable = isJson ? Json.checkWritable(encoded) : null;
        String unreadable = named == null ? payloadType.refusal() : named.refusal();
        refusal = unreadable == null ? unwritable : unreadable;
        if (refusal != null) {
            System.err.println("palm: every call of " + name + " will fail: " + refusal);
        }
    }

    /** Returns whether each item of a returned value is a result of its own. */
    boolean isSeveralResults(Iterable<?> value) {
        return !returnsOneValue && (returnsItems || !Types.isOneValue(value.getClass()));
    }

    /**
     * Returns the arguments for a payload, or all operands if the function {@link #folds}. Throws {@link BadPayload} if
     * the payload does not match the declared type.
     */
    Object[] arguments(byte[] payload, boolean isJoined) {
        if (refusal != null) {
            throw new BadPayload("cannot run: " + refusal);
        }
        try {
            if (takesTerm) {
                return new Object[] {Long.valueOf(new String(payload, StandardCharsets.UTF_8))};
            } else if (named != null) {
                return named.decode(payload);
            } else if (isJoined) {
                return folds ? parts(payload).toArray() : new Object[] {parts(payload)};
            }
            return new Object[] {payloadType.decode(payload)};
        } catch (IllegalArgumentException error) {
            throw new BadPayload("cannot read its payload as " + (named == null ? payloadType : named) + ": " + error.getMessage());
        }
    }

    /** The caller sent a payload that the function cannot take. */
    static final class BadPayload extends RuntimeException {
        private static final long serialVersionUID = 1;

        BadPayload(String text) {
            super(text, null, false, false);
        }
    }

    /** Decodes a payload that consists of several parts. A part without a result is null. */
    private List<Object> parts(byte[] payload) {
        List<Object> results = new ArrayList<>();
        for (Reader parts = new Reader(payload, 0, payload.length); parts.next(); ) {
            Part part = Part.read(parts.nested());
            results.add(takesPartObjects ? part : part.result() == null ? null : payloadType.decode(part.result()));
        }
        return results;
    }

    private static boolean isUntyped(Type type) {
        Class<?> raw = Types.raw(type);
        return raw.isAssignableFrom(byte[].class) || raw == Output.class || raw == void.class || raw == Void.class
            || Throwable.class.isAssignableFrom(raw);
    }

    private static void require(boolean condition, String problem) {
        if (!condition) {
            throw new IllegalArgumentException(problem);
        }
    }
}
