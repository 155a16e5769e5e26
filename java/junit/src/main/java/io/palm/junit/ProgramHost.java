package io.palm.junit;

import io.palm.Palm;
import java.io.DataInputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Method;
import java.net.StandardProtocolFamily;
import java.net.URL;
import java.net.URLClassLoader;
import java.net.UnixDomainSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.Channels;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.function.Supplier;

/**
 * Runs the servers under test inside the test JVM, so that breakpoints and coverage work. Each simulated process gets
 * its own class loader, so static fields are not shared.
 *
 * <p>The simulator opens one connection per process. It sends a 4-byte length, followed by the worker socket's path and
 * the command, separated by null bytes. The reply is 1 if this host runs the server, or 0 if the simulator should start
 * the command itself. The server stops when the connection closes.
 */
final class ProgramHost implements AutoCloseable {
    final Path path;
    private final ServerSocketChannel listener;

    ProgramHost() {
        try {
            path = Files.createTempDirectory("palm-").resolve("host");
            listener = ServerSocketChannel.open(StandardProtocolFamily.UNIX).bind(UnixDomainSocketAddress.of(path));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        startThread("palm-host", this::listen);
    }

    private static void startThread(String name, Runnable run) {
        Thread thread = new Thread(run, name);
        thread.setDaemon(true);
        thread.start();
    }

    private void listen() {
        try {
            while (true) {
                SocketChannel connection = listener.accept();
                startThread("palm-process", () -> handle(connection));
            }
        } catch (IOException closed) {
            // The listener was closed because the tests have finished.
        }
    }

    private static void handle(SocketChannel connection) {
        try (connection) {
            DataInputStream input = new DataInputStream(Channels.newInputStream(connection));
            List<String> arguments = List.of(new String(input.readNBytes(input.readInt()), StandardCharsets.UTF_8).split("\0"));
            boolean canServe = arguments.contains(ServerMain.class.getName());
            connection.write(ByteBuffer.wrap(new byte[] {(byte) (canServe ? 1 : 0)}));
            if (canServe) {
                serve(arguments.get(0), arguments.get(arguments.size() - 1));
            }
        } catch (IOException ended) {
            // The simulated process has ended.
        }
    }

    private static void serve(String worker, String server) throws IOException {
        URL[] classes = Arrays.stream(System.getProperty("java.class.path").split(java.io.File.pathSeparator)).map(ProgramHost::url).toArray(URL[]::new);
        try (URLClassLoader loader = new URLClassLoader(classes, ClassLoader.getPlatformClassLoader())) {
            Thread.currentThread().setContextClassLoader(loader);
            Method visit = loader.loadClass(Palm.class.getName()).getDeclaredMethod("visit", String.class, Supplier.class);
            visit.setAccessible(true);
            Supplier<?> factory = () -> ServerMain.create(server, loader);
            visit.invoke(null, worker, factory);
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException(error);
        }
    }

    private static URL url(String path) {
        try {
            return Path.of(path).toUri().toURL();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Override
    public void close() throws IOException {
        listener.close();
        Files.deleteIfExists(path);
        Files.deleteIfExists(path.getParent());
    }
}
