package io.palm.junit;

import io.palm.Palm;
import java.lang.reflect.Constructor;
import java.lang.reflect.InvocationTargetException;

/** An entry point that serves the class named by its argument, so that server classes need no {@code main}. */
final class ServerMain {
    private ServerMain() {}

    public static void main(String[] arguments) {
        Palm.serve(() -> made(arguments[0], ServerMain.class.getClassLoader()));
    }

    static Object made(String name, ClassLoader loader) {
        try {
            Constructor<?> made = loader.loadClass(name).getDeclaredConstructor();
            made.setAccessible(true);
            return made.newInstance();
        } catch (InvocationTargetException error) {
            throw new IllegalStateException("its constructor threw " + error.getCause(), error);
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("it has no constructor without arguments: " + error, error);
        }
    }
}
