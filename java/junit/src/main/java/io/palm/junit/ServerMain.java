package io.palm.junit;

import io.palm.Palm;
import java.lang.reflect.Constructor;
import java.lang.reflect.InvocationTargetException;

/** An entry point that serves the class named by its argument, so that server classes need no {@code main}. */
final class ServerMain {
    private ServerMain() {}

    public static void main(String[] arguments) {
        Palm.serve(() -> create(arguments[0], ServerMain.class.getClassLoader()));
    }

    static Object create(String name, ClassLoader loader) {
        try {
            Constructor<?> constructor = loader.loadClass(name).getDeclaredConstructor();
            constructor.setAccessible(true);
            return constructor.newInstance();
        } catch (InvocationTargetException error) {
            throw new IllegalStateException("the constructor of " + name + " threw " + error.getCause(), error);
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException(name + " has no constructor without arguments: " + error, error);
        }
    }
}
