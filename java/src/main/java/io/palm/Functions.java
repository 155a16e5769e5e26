package io.palm;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Finds the {@link PalmFunction} methods of a server, including those of its superclasses and interfaces. */
final class Functions {
    private Functions() {}

    /** Returns the functions by name. Throws an IllegalArgumentException that lists every method that cannot be served. */
    static Map<String, Function> of(Object server) {
        PalmServer options = server.getClass().getAnnotation(PalmServer.class);
        Map<String, Function> functions = new LinkedHashMap<>();
        List<String> problems = new ArrayList<>();
        for (Method method : annotatedMethods(server.getClass())) {
            try {
                if (Modifier.isPrivate(method.getModifiers())) {
                    throw new IllegalArgumentException("it is private: make it public, or remove @PalmFunction");
                }
                Function function = new Function(server, options, method, method.getAnnotation(PalmFunction.class));
                if (functions.putIfAbsent(function.name, function) != null) {
                    throw new IllegalArgumentException("another function is named " + function.name + ": set @PalmFunction(name = ...)");
                }
            } catch (IllegalArgumentException error) {
                problems.add("cannot serve " + method.getDeclaringClass().getSimpleName() + "." + method.getName() + ": " + error.getMessage());
            }
        }
        if (!problems.isEmpty()) {
            throw new IllegalArgumentException(String.join("; ", problems));
        }
        return functions;
    }

    /** Returns the annotated methods. If a method and its override are both annotated, only the override counts. */
    private static List<Method> annotatedMethods(Class<?> server) {
        List<Method> found = new ArrayList<>();
        Set<List<Object>> signatures = new HashSet<>();
        for (Class<?> type : hierarchy(server)) {
            List<Method> declared = Arrays.stream(type.getDeclaredMethods()).filter(candidate -> candidate.isAnnotationPresent(PalmFunction.class)).toList();
            List<Method> nonBridges = declared.stream().filter(candidate -> !candidate.isBridge()).toList();
            nonBridges.stream().filter(candidate -> signatures.add(signature(candidate))).forEach(found::add);
            // An override of a generic method has a bridge with the overridden signature. Other bridges only make an
            // inherited method public, and lack its generic types.
            declared.stream()
                .filter(candidate -> nonBridges.stream().anyMatch(other -> other.getName().equals(candidate.getName())))
                .forEach(candidate -> signatures.add(signature(candidate)));
        }
        return found;
    }

    /** Returns the class, its superclasses and then its interfaces. Each type comes before its supertypes. */
    private static List<Class<?>> hierarchy(Class<?> server) {
        List<Class<?>> types = new ArrayList<>();
        for (Class<?> type = server; type != null; type = type.getSuperclass()) {
            types.add(type);
        }
        List.copyOf(types).forEach(type -> appendInterfaces(type, types));
        return types;
    }

    private static void appendInterfaces(Class<?> type, List<Class<?>> types) {
        for (Class<?> parent : type.getInterfaces()) {
            types.remove(parent);
            types.add(parent);
            appendInterfaces(parent, types);
        }
    }

    private static List<Object> signature(Method method) {
        return List.of(method.getName(), List.of(method.getParameterTypes()));
    }
}
