package io.palm;

import java.lang.reflect.GenericArrayType;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.lang.reflect.TypeVariable;
import java.lang.reflect.WildcardType;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * The type arguments that a class gives to its supertypes, and reflection helpers for generic types. It does not use
 * Jackson, which a server of bytes and text need not load.
 */
final class Types {
    private static final Set<String> ONE_VALUE = Set.of("com.fasterxml.jackson.databind.JsonNode", "tools.jackson.databind.JsonNode");
    private static final String ARRAY_NODE = "com.fasterxml.jackson.databind.node.ArrayNode";

    private final Map<Type, Type> arguments = new HashMap<>();

    Types(Class<?> type) {
        bind(type);
    }

    /** Replaces the type variables of an inherited method's type with their arguments. Others remain. */
    Type resolve(Type type) {
        if (type instanceof ParameterizedType generic) {
            return new Parameterized(raw(generic), Arrays.stream(generic.getActualTypeArguments()).map(this::resolve).toList());
        } else if (type instanceof GenericArrayType array) {
            Type item = resolve(array.getGenericComponentType());
            return item instanceof Class<?> plain ? plain.arrayType() : new GenericArray(item);
        } else if (type instanceof WildcardType wildcard) {
            return resolve(wildcard.getUpperBounds()[0]);
        }
        return arguments.getOrDefault(type, type);
    }

    /** Returns a type's class. Wildcards and type variables are treated as their upper bounds. */
    static Class<?> raw(Type type) {
        Type bound = bound(type);
        if (bound instanceof ParameterizedType generic) {
            return (Class<?>) generic.getRawType();
        }
        return bound instanceof GenericArrayType array ? raw(array.getGenericComponentType()).arrayType() : (Class<?>) bound;
    }

    /** Returns a type argument, or Object if there is none. */
    static Type argument(Type type, int index) {
        return bound(type) instanceof ParameterizedType generic && index < generic.getActualTypeArguments().length
            ? generic.getActualTypeArguments()[index] : Object.class;
    }

    /** Returns whether a resolved type still has a type variable of a class, whose argument Java has erased. */
    static boolean hasErasedArgument(Type type) {
        if (type instanceof ParameterizedType generic) {
            return Arrays.stream(generic.getActualTypeArguments()).anyMatch(Types::hasErasedArgument);
        } else if (type instanceof GenericArrayType array) {
            return hasErasedArgument(array.getGenericComponentType());
        }
        return type instanceof TypeVariable<?> variable && variable.getGenericDeclaration() instanceof Class;
    }

    /** Returns whether a class is one JSON value although it is Iterable. Iterating over a JSON object would lose its keys. */
    static boolean isOneValue(Class<?> type) {
        if (type == null || type.getName().equals(ARRAY_NODE)) { // it has no keys to lose, so each item is a result
            return false;
        }
        return Path.class.isAssignableFrom(type) || ONE_VALUE.contains(type.getName()) || isOneValue(type.getSuperclass());
    }

    private void bind(Type type) {
        Class<?> raw = raw(type);
        for (Type outer = type; outer instanceof ParameterizedType generic; outer = generic.getOwnerType()) {
            for (int i = 0; i < generic.getActualTypeArguments().length; i++) {
                arguments.putIfAbsent(raw(generic).getTypeParameters()[i], resolve(generic.getActualTypeArguments()[i]));
            }
        }
        Stream.concat(Stream.ofNullable(raw.getGenericSuperclass()), Arrays.stream(raw.getGenericInterfaces())).forEach(this::bind);
    }

    private static Type bound(Type type) {
        if (type instanceof WildcardType wildcard) {
            return bound(wildcard.getUpperBounds()[0]);
        }
        return type instanceof TypeVariable<?> variable ? bound(variable.getBounds()[0]) : type;
    }

    private record Parameterized(Class<?> getRawType, List<Type> arguments) implements ParameterizedType {
        @Override
        public Type[] getActualTypeArguments() {
            return arguments.toArray(Type[]::new);
        }

        @Override
        public Type getOwnerType() {
            return getRawType.getDeclaringClass();
        }

        @Override
        public String toString() {
            return arguments.stream().map(Type::getTypeName).collect(Collectors.joining(", ", getRawType.getName() + "<", ">"));
        }
    }

    private record GenericArray(Type getGenericComponentType) implements GenericArrayType {
        @Override
        public String toString() {
            return getGenericComponentType.getTypeName() + "[]";
        }
    }
}
