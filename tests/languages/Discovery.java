package io.palm;

import java.lang.reflect.Proxy;
import java.util.List;
import java.util.TreeSet;

/** Prints the name, kind and functions that PALM finds for each way of deriving a server. */
class Discovery {
    @PalmServer(name = "named", kind = PalmServer.Kind.BUTTERFLY)
    static class Parent {
        @PalmFunction
        public String greet(String name) {
            return name;
        }
    }

    static class Child extends Parent {}

    @PalmServer(name = "renamed")
    static class Renamed extends Parent {}

    static class Parent$$Generated$$0 extends Child {}

    @PalmServer(kind = PalmServer.Kind.BUTTERFLY)
    interface Greeter<T> {
        @PalmFunction
        T greet(T name);
    }

    interface TextGreeter extends Greeter<String> {}

    static class Polite implements TextGreeter {
        @Override
        @PalmFunction(name = "bow")
        public String greet(String name) {
            return name;
        }
    }

    /** Some generators copy the annotations, but not the generic types. */
    static class Polite$Generated extends Polite {
        @Override
        @PalmFunction(name = "copied")
        public String greet(String name) {
            return name;
        }
    }

    public static void main(String[] arguments) {
        Class<?>[] interfaces = {Runnable.class, TextGreeter.class};
        Object proxy = Proxy.newProxyInstance(Discovery.class.getClassLoader(), interfaces, (self, method, values) -> values[0]);
        TextGreeter lambda = name -> name;
        for (Object server : List.of(new Child(), new Renamed(), new Parent$$Generated$$0(), new Parent() {}, new Polite(), new Polite$Generated(), proxy, lambda)) {
            ServerClass found = ServerClass.of(server);
            System.out.println(found.name + " " + found.options.kind() + " " + new TreeSet<>(found.functions(server).keySet()));
        }
    }
}
