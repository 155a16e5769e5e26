package io.palm;

import java.lang.invoke.MethodHandle;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.lang.ref.Reference;
import java.lang.reflect.Field;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;

/**
 * A snapshot of the current thread, with which a worker undoes the changes that a function call has made to it. A new
 * thread for each call would cost many times more than the rest of a message.
 *
 * <p>A {@link ThreadLocal} with an initial value is left alone, because it is how programs and the JDK keep a resource
 * for each thread, such as a connection or a buffer.
 */
final class ThreadState {
    private static final ClassValue<Boolean> HAS_INITIAL_VALUE = new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
            return type != ThreadLocal.class
                && (get(type.getSuperclass()) || Arrays.stream(type.getDeclaredMethods()).anyMatch(method -> method.getName().equals("initialValue")));
        }
    };

    /** Java has no public way to list a thread's variables. These read the private fields, or are null if the JVM forbids it. */
    private static final MethodHandle LOCALS = findGetter("java.lang.Thread", "threadLocals");
    private static final MethodHandle INHERITED = LOCALS == null ? null : findGetter("java.lang.Thread", "inheritableThreadLocals");
    private static final MethodHandle TABLE = INHERITED == null ? null : findGetter("java.lang.ThreadLocal$ThreadLocalMap", "table");

    private final Thread thread = Thread.currentThread();
    private final String name = thread.getName();
    private final int priority = thread.getPriority();
    private final ClassLoader loader = thread.getContextClassLoader();
    private final Thread.UncaughtExceptionHandler handler = thread.getUncaughtExceptionHandler();
    private final Map<ThreadLocal<Object>, Object> values = new IdentityHashMap<>();

    ThreadState() {
        variables().forEach(variable -> values.put(variable, variable.get()));
    }

    /** Restores the snapshot and clears the interrupt flag. It must be called on the snapshot's thread. */
    void restore() {
        Thread.interrupted();
        if (!thread.getName().equals(name)) {
            thread.setName(name);
        }
        if (thread.getPriority() != priority) {
            thread.setPriority(priority);
        }
        thread.setContextClassLoader(loader);
        thread.setUncaughtExceptionHandler(handler);
        variables().forEach(ThreadLocal::remove);
        if (!values.isEmpty()) {
            values.forEach(ThreadLocal::set);
        }
    }

    /** Returns the variables that are set on this thread and have no initial value. */
    private List<ThreadLocal<Object>> variables() {
        List<ThreadLocal<Object>> found = new ArrayList<>(0);
        try {
            if (TABLE != null) {
                collect((Object) LOCALS.invokeExact((Object) thread), found);
                collect((Object) INHERITED.invokeExact((Object) thread), found);
            }
        } catch (Throwable error) { // MethodHandle declares it
            throw new IllegalStateException("cannot list the thread's variables", error);
        }
        return found;
    }

    @SuppressWarnings("unchecked") // each variable only gets its own value back
    private static void collect(Object map, List<ThreadLocal<Object>> found) throws Throwable {
        if (map == null) {
            return;
        }
        for (Object entry : (Object[]) (Object) TABLE.invokeExact(map)) {
            if (entry != null && ((Reference<?>) entry).get() instanceof ThreadLocal<?> variable && !HAS_INITIAL_VALUE.get(variable.getClass())) {
                found.add((ThreadLocal<Object>) variable);
            }
        }
    }

    /** Uses reflection if the JVM was started with --add-opens, and otherwise Unsafe, about which Java 24 and later warn. */
    private static MethodHandle findGetter(String type, String name) {
        try {
            Field field = Class.forName(type).getDeclaredField(name);
            if (field.trySetAccessible()) {
                return MethodHandles.lookup().unreflectGetter(field).asType(MethodType.genericMethodType(1));
            }
            Class<?> unsafeClass = Class.forName("sun.misc.Unsafe");
            Field instance = unsafeClass.getDeclaredField("theUnsafe");
            instance.setAccessible(true);
            Object unsafe = instance.get(null);
            Object offset = unsafeClass.getMethod("objectFieldOffset", Field.class).invoke(unsafe, field);
            MethodHandle get = MethodHandles.lookup().unreflect(unsafeClass.getMethod("getObject", Object.class, long.class));
            return MethodHandles.insertArguments(get.bindTo(unsafe), 1, offset);
        } catch (ReflectiveOperationException | RuntimeException error) {
            System.err.println("palm: cannot reset ThreadLocal variables between messages; start Java with --add-opens java.base/java.lang=ALL-UNNAMED");
            return null;
        }
    }
}
