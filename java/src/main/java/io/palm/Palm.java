package io.palm;

import java.lang.reflect.Proxy;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;

/**
 * Serves the functions of a class, and gives them access to the cluster. Call {@code Palm.serve(Words::new)} from
 * {@code main}, and start the program with {@code palm run words.jar}.
 *
 * <p>Each process runs one function call at a time, unless a function sets {@link PalmFunction#threads}. A server that
 * is {@link AutoCloseable} is closed on a graceful shutdown.
 */
public final class Palm {
    private Palm() {}

    /**
     * Serves the object created by {@code factory} until PALM ends this process. Returns only if the server cannot
     * start.
     */
    public static void serve(Supplier<?> factory) {
        String path = System.getenv("PALM_WORKER");
        if (path == null) {
            System.err.println("palm: start this program with PALM: palm run words.jar, or palm run 'exec: java ...'");
            System.exit(2);
        }
        ignoreStopSignals();
        Worker.serve(path, factory, false);
    }

    /** Returns the name under which a class is served, unless {@code palm run --name} overrides it. */
    public static String nameOf(Class<?> server) {
        return new ServerClass(server).name;
    }

    /** Serves inside a test JVM, in a separate class loader. Returns when the simulated process ends. */
    static void visit(String path, Supplier<?> factory) { // palm-junit finds this method by its name
        Worker.serve(path, factory, true);
    }

    /**
     * Calls another server from a function, and waits for the result. The call inherits the current message's deadline,
     * priority, headers and trace id.
     */
    public static byte[] call(String route, byte[] payload) {
        return call(route, payload, Duration.ZERO);
    }

    /** Calls another server with a timeout other than the default minute. Throws {@link PalmException.WaitTimeout}. */
    public static byte[] call(String route, byte[] payload, Duration timeout) {
        return new Request(Request.CALL, route).value(payload).timeout(timeout).send().values().get(0);
    }

    /**
     * Calls another server with a value of any {@link PayloadType}, and decodes the result. Returns null, or an empty
     * {@code Optional}, if the function is declared to have no result.
     */
    public static <T> T call(String route, Object payload, Class<T> returns) {
        return call(route, payload, PayloadType.of(returns), Duration.ZERO);
    }

    public static <T> T call(String route, Object payload, PayloadType<T> returns) {
        return call(route, payload, returns, Duration.ZERO);
    }

    public static <T> T call(String route, Object payload, Class<T> returns, Duration timeout) {
        return call(route, payload, returns, timeout, Map.of());
    }

    public static <T> T call(String route, Object payload, PayloadType<T> returns, Duration timeout) {
        return call(route, payload, returns, timeout, Map.of());
    }

    public static <T> T call(String route, Object payload, Class<T> returns, Duration timeout, Map<String, String> headers) {
        return call(route, payload, PayloadType.of(returns), timeout, headers);
    }

    /** Calls another server with headers that add to the inherited ones. A zero timeout means the default. */
    public static <T> T call(String route, Object payload, PayloadType<T> returns, Duration timeout, Map<String, String> headers) {
        return call(route, payload, returns, timeout, headers, null);
    }

    public static <T> T call(String route, Object payload, Class<T> returns, Duration timeout, Map<String, String> headers, String affinity) {
        return call(route, payload, PayloadType.of(returns), timeout, headers, affinity);
    }

    /** Calls another server with a key, as in {@link Options#affinity}, or null. A call never inherits a key. */
    public static <T> T call(
            String route, Object payload, PayloadType<T> returns, Duration timeout, Map<String, String> headers, String affinity) {
        Request request = new Request(Request.CALL, route).value(PayloadType.encode(payload));
        Answer answer = request.timeout(timeout).headers(headers).affinity(affinity).send();
        return returns.decodeResult(answer.count() == 0 ? answer.values().get(0) : null);
    }

    /**
     * Returns whether the result of the current call is no longer needed. A long function can poll this. Once it has
     * returned true in a nested call, the waiting function gets {@code JobCancelled} instead of the result.
     */
    public static boolean isCancelled() {
        Work work = Work.CURRENT.get();
        return work != null && work.pollCancellation();
    }

    /**
     * Reports a background task's progress as up to 4 KiB of JSON, which {@link PalmTask#progress} shows within about two
     * seconds. This is cheap enough for a tight loop, and does nothing outside a task. In a batch, it concerns {@link Message#current}.
     */
    public static void setProgress(Object value) {
        Work work = Work.CURRENT.get();
        JobInfo job = work == null ? null : work.firstJob();
        if (job == null || job.task.length == 0) {
            return;
        }
        byte[] json = Json.write(value).getBytes(StandardCharsets.UTF_8);
        if (json.length > ProgressSender.MAX_BYTES) {
            throw new PalmException.BadRequest("the progress has " + json.length + " bytes of JSON, but the limit is " + ProgressSender.MAX_BYTES, true);
        }
        job.progress = json;
        job.hasUsedProgress = true;
        Worker.current().progress.add(work, Worker.current().settings().progressPauseMicros());
    }

    /** Returns the task's last progress, or null. A later try starts with the last stored value, which is its checkpoint. */
    public static <T> T progress(Class<T> type) {
        Work work = Work.CURRENT.get();
        if (work == null) {
            return null;
        }
        JobInfo job = work.firstJob();
        if (!job.hasUsedProgress && job.progress.length > 0) {
            job.hasUsedProgress = true;
            Worker.current().progress.sendRead(work);
        }
        return ProgressSender.read(job.progress, type);
    }

    /** Writes a line to the instance's log, tagged with the current message. */
    public static void log(System.Logger.Level level, String line) {
        Worker.current().log(level, line, "");
    }

    /** Records that the code has reached a named point, as a log line and as an event in recordings. */
    public static void mark(String name) {
        Worker.current().log(System.Logger.Level.INFO, "mark " + name, name);
    }

    /** Returns the directory given to {@code palm run --db}, where the server can keep files, or null. */
    public static Path db() {
        return Worker.current().settings().db();
    }

    /** Returns this server's key-value store, for use in functions. */
    public static PalmStore store() {
        return new PalmStore("", 0);
    }

    /** Returns the part of the store that belongs to the current message's session. */
    public static PalmStore session() {
        Message message = Message.current();
        if (message == null || message.session().isEmpty()) {
            throw new IllegalStateException("this message has no session: the caller must set one, as in new Options().session(\"cart-7\")");
        }
        return store().session(message.session());
    }

    /**
     * Ignores SIGTERM and SIGINT, which service managers send to every process of a unit. The instance drains, and then
     * tells this process to end.
     *
     * <p>A shutdown hook is not enough, because the application's own hooks would run while calls are in progress.
     * Reflection is used because {@code sun.misc.Signal} is in the module jdk.unsupported, which a custom runtime may lack.
     */
    private static void ignoreStopSignals() {
        try {
            Class<?> signal = Class.forName("sun.misc.Signal");
            Class<?> handler = Class.forName("sun.misc.SignalHandler");
            // SIG_IGN is not used, because processes that a function starts would inherit it.
            Object doNothing = Proxy.newProxyInstance(Palm.class.getClassLoader(), new Class<?>[] {handler}, (self, method, args) -> null);
            for (String name : List.of("TERM", "INT")) {
                signal.getMethod("handle", signal, handler).invoke(null, signal.getConstructor(String.class).newInstance(name), doNothing);
            }
        } catch (ReflectiveOperationException error) {
            System.err.println("palm: cannot install a signal handler, so SIGTERM will end this process without a drain: " + error);
        }
    }
}
