package io.palm;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/** The name, options and functions of a server, as its class, superclasses and interfaces declare them. */
final class ServerClass {
    /** Spring's proxies implement this. A proxy of interfaces does not extend the class of its bean, which may have the annotations. */
    private static final String SPRING_PROXY = "org.springframework.core.DecoratingProxy";
    private static final String SPRING_SUBCLASS = "org.springframework.aop.SpringProxy";

    /** The nearest annotation, or null if there is none. */
    final PalmServer options;
    final String name;
    private final Class<?> own;
    private final List<Class<?>> hierarchy;
    private final Types types;

    ServerClass(Class<?> type) {
        own = type;
        hierarchy = hierarchy(type);
        types = new Types(type);
        options = hierarchy.stream().map(one -> one.getDeclaredAnnotation(PalmServer.class)).filter(Objects::nonNull).findFirst().orElse(null);
        name = options != null && !options.name().isEmpty() ? options.name() : defaultName();
    }

    static ServerClass of(Object server) {
        Class<?> decorating = findInterface(server, SPRING_PROXY);
        try {
            Class<?> target = decorating == null ? null : (Class<?>) decorating.getMethod("getDecoratedClass").invoke(server);
            return new ServerClass(target != null && hasFunctions(target) ? target : server.getClass());
        } catch (ReflectiveOperationException error) {
            throw new IllegalArgumentException("cannot find the class behind the proxy " + server.getClass().getName(), error);
        }
    }

    /** Returns the functions by name. Throws an IllegalArgumentException that lists every method that cannot be served. */
    Map<String, Function> functions(Object server) {
        Map<String, Function> functions = new LinkedHashMap<>();
        List<String> problems = new ArrayList<>();
        for (Method method : annotatedMethods()) {
            try {
                if (Modifier.isPrivate(method.getModifiers())) {
                    throw new IllegalArgumentException("it is private: make it public, or remove @PalmFunction");
                }
                Function function = new Function(server, entryPoint(server, method), options, method, types);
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

    /** Returns the method that calls a function through the server object, and so through its proxy if it is one. */
    private Method entryPoint(Object server, Method method) {
        if (Modifier.isStatic(method.getModifiers())) {
            return method;
        } else if (!method.getDeclaringClass().isInstance(server)) {
            return hierarchy(server.getClass()).stream()
                .filter(Class::isInterface)
                .flatMap(type -> Arrays.stream(type.getDeclaredMethods()))
                .filter(candidate -> signature(candidate).equals(signature(method)))
                .findFirst()
                .orElseThrow(() -> new IllegalArgumentException("the server is a proxy of interfaces, and none of them declares it"));
        } else if (Modifier.isFinal(method.getModifiers()) && findInterface(server, SPRING_SUBCLASS) != null) {
            throw new IllegalArgumentException("it is final, so it would run on Spring's proxy, whose fields are null: remove final");
        }
        return method;
    }

    /** Returns the annotated methods. If a method and its override are both annotated, only the override counts. */
    private List<Method> annotatedMethods() {
        List<Method> found = new ArrayList<>();
        Set<List<Object>> overridden = new HashSet<>();
        for (Class<?> type : hierarchy) {
            for (Method method : type.getDeclaredMethods()) {
                if (method.isAnnotationPresent(PalmFunction.class) && !method.isBridge()) {
                    List<List<Object>> signatures = List.of(signature(method), List.of(method.getName(), List.of(method.getParameterTypes())));
                    if (signatures.stream().noneMatch(overridden::contains)) {
                        found.add(method);
                    }
                    overridden.addAll(signatures);
                }
            }
        }
        return found;
    }

    private List<Object> signature(Method method) {
        return List.of(method.getName(), Arrays.stream(method.getGenericParameterTypes()).map(types::resolve).map(Types::raw).toList());
    }

    /** Returns the name of the nearest type that a programmer has named, and that has functions of its own or inherits them. */
    private String defaultName() {
        return hierarchy.stream()
            .filter(type -> !isGenerated(type) && !type.isAnonymousClass() && type != Lifecycle.class)
            .filter(type -> type == own || hasFunctions(type))
            .map(type -> type.getSimpleName().toLowerCase(Locale.ROOT))
            .findFirst()
            .orElse("");
    }

    private static boolean hasFunctions(Class<?> type) {
        return hierarchy(type).stream()
            .flatMap(one -> Arrays.stream(one.getDeclaredMethods()))
            .anyMatch(method -> method.isAnnotationPresent(PalmFunction.class));
    }

    /**
     * Returns the class, its superclasses and then its interfaces, each before its supertypes. Generated classes come
     * last, because they may copy a method's annotations without its generic types.
     */
    private static List<Class<?>> hierarchy(Class<?> server) {
        List<Class<?>> types = new ArrayList<>();
        for (Class<?> type = server; type != null; type = type.getSuperclass()) {
            types.add(type);
        }
        List.copyOf(types).forEach(type -> appendInterfaces(type, types));
        types.sort(Comparator.comparing(ServerClass::isGenerated));
        return types;
    }

    private static void appendInterfaces(Class<?> type, List<Class<?>> types) {
        for (Class<?> parent : type.getInterfaces()) {
            types.remove(parent);
            types.add(parent);
            appendInterfaces(parent, types);
        }
    }

    /** The Java language reserves {@code $} in names for generated code. */
    private static boolean isGenerated(Class<?> type) {
        return type.isSynthetic() || type.getSimpleName().contains("$");
    }

    private static Class<?> findInterface(Object server, String name) {
        return hierarchy(server.getClass()).stream().filter(type -> type.getName().equals(name)).findFirst().orElse(null);
    }
}
