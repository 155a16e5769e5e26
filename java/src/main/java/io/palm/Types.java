package io.palm;

import java.lang.reflect.GenericArrayType;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.lang.reflect.TypeVariable;
import java.lang.reflect.WildcardType;

/** Reflection helpers for generic types. Wildcards and type variables are treated as their upper bounds. */
final class Types {
    private Types() {}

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

    private static Type bound(Type type) {
        if (type instanceof WildcardType wildcard) {
            return bound(wildcard.getUpperBounds()[0]);
        }
        return type instanceof TypeVariable<?> variable ? bound(variable.getBounds()[0]) : type;
    }
}
