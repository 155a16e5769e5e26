package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.io.BufferedInputStream;
import java.io.DataInputStream;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.lang.reflect.Proxy;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.Channels;
import java.nio.channels.SocketChannel;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/**
 * Serves the functions of a class. Call {@code Palm.serve(Words::new)} from {@code main}, and start the program with
 * {@code palm run words.jar}.
 *
 * <p>Each process runs one function call at a time. A server that is {@link AutoCloseable} is closed on a graceful
 * shutdown.
 */
public final class Palm {
    private static final int VERSION = 1;
    /** The most bytes and time for which outcomes accumulate before the instance is notified. */
    private static final int MAX_PENDING_BYTES = 32 << 10;
    private static final long NOTIFY_INTERVAL_NS = 1_000_000;

    static final int CALL = 0;
    static final int GET = 1;
    static final int SET = 2;
    static final int APPEND = 3;
    static final int DELETE = 4;
    static final int LIST = 5;
    static final int DROP = 6;
    static final int NOW = 7;
    static final int CHANGES = 8;

    /** The server of this process. */
    private static volatile Palm serving;
    /** Whether the server runs inside a test JVM, which must outlive it. See {@link #visit}. */
    private static volatile boolean isGuest;

    /** Thrown instead of exiting the JVM, to stop the threads of a server inside a test JVM. */
    private static final class Left extends Error {
        private static final long serialVersionUID = 1;

        Left() {
            super("the simulated process has ended", null, false, false);
        }
    }

    private final Map<Long, CompletableFuture<Answer>> asked = new ConcurrentHashMap<>();
    private final AtomicLong asks = new AtomicLong();
    /** When the current call began. */
    private volatile long began;
    private volatile Path db;
    private final String path;
    private final SocketChannel channel;
    private final Map<String, Function> functions;
    private final BlockingQueue<Work> given = new LinkedBlockingQueue<>();
    private final Object server;
    private final Thread runs = new Thread(this::run, "palm-functions");
    /** The bytes written since the last notification, and the time of that notification or of the start of the work. */
    private int written;
    private long rung;

    private Palm(String path, SocketChannel channel, Object server) {
        this.path = path;
        this.channel = channel;
        this.server = server;
        functions = Functions.of(server);
    }

    /**
     * Serves the object created by {@code make} until PALM ends this process. Returns only if the server cannot start.
     */
    public static void serve(Supplier<?> make) {
        String path = System.getenv("PALM_WORKER");
        if (path == null) {
            System.err.println("palm: start this program with PALM: palm run words.jar, or palm run 'exec: java ...'");
            System.exit(2);
        }
        ignoreStopSignals();
        serve(path, make);
    }

    /**
     * Service managers signal every process of a unit. The instance drains, and then tells this process to end.
     *
     * <p>A shutdown hook would not do, because the application's own hooks would run while calls are in progress. Reflection is used
     * because {@code sun.misc.Signal} is in the module jdk.unsupported, which a custom runtime may lack.
     */
    private static void ignoreStopSignals() {
        try {
            Class<?> signal = Class.forName("sun.misc.Signal");
            Class<?> handler = Class.forName("sun.misc.SignalHandler");
            // Not SIG_IGN, which processes that a function starts would inherit.
            Object doNothing = Proxy.newProxyInstance(Palm.class.getClassLoader(), new Class<?>[] {handler}, (self, method, args) -> null);
            for (String name : List.of("TERM", "INT")) {
                signal.getMethod("handle", signal, handler).invoke(null, signal.getConstructor(String.class).newInstance(name), doNothing);
            }
        } catch (ReflectiveOperationException error) {
            System.err.println("palm: SIGTERM will end this process without a drain, as no handler can be installed: " + error);
        }
    }

    /** Serves inside a test JVM, in a separate class loader. Returns when the simulated process ends. */
    static void visit(String path, Supplier<?> make) {
        isGuest = true;
        try {
            serve(path, make);
        } catch (Left over) {
            Palm palm = serving;
            if (palm != null) {
                palm.asked.values().forEach(answer -> answer.completeExceptionally(over));
                palm.runs.interrupt();
            }
        }
    }

    /** Halts this process, even during a function call, because its instance has gone. */
    private static void leave() {
        if (isGuest) {
            throw new Left();
        }
        Runtime.getRuntime().halt(1);
    }

    private static void serve(String path, Supplier<?> make) {
        try (SocketChannel channel = SocketChannel.open(StandardProtocolFamily.UNIX)) {
            channel.connect(UnixDomainSocketAddress.of(path));
            Palm palm;
            try {
                palm = new Palm(path, channel, make.get());
            } catch (RuntimeException | Error error) {
                send(channel, new Writer().message(4, new Writer().text(1, error.toString())));
                return;
            }
            serving = palm;
            palm.listen();
        } catch (IOException gone) {
            leave();
        }
    }

    /**
     * Calls another server from a function, and waits for the result. The call inherits the current message's deadline
     * and trace id.
     */
    public static byte[] call(String route, byte[] payload) {
        return call(route, payload, Duration.ZERO);
    }

    /** Calls another server with a timeout other than the default minute. Throws {@link PalmException.WaitTimeout}. */
    public static byte[] call(String route, byte[] payload, Duration timeout) {
        return ask(CALL, route, payload, "", timeout, null).values().get(0);
    }

    /** Calls another server with a value of any {@link PayloadType}, and decodes the result. */
    public static <T> T call(String route, Object payload, Class<T> returns) {
        return call(route, payload, PayloadType.of(returns), Duration.ZERO);
    }

    public static <T> T call(String route, Object payload, PayloadType<T> returns) {
        return call(route, payload, returns, Duration.ZERO);
    }

    public static <T> T call(String route, Object payload, PayloadType<T> returns, Duration timeout) {
        return returns.decodeResult(call(route, PayloadType.encode(payload), timeout));
    }

    /** Writes a line to the instance's log, tagged with the current message. */
    public static void log(System.Logger.Level level, String line) {
        log(level, line, "");
    }

    /** Records that the code has reached a named point, as a log line and as an event in recordings. */
    public static void mark(String name) {
        log(System.Logger.Level.INFO, "mark " + name, name);
    }

    /** Returns the directory given to {@code palm run --db}, where the server can keep files, or null. */
    public static Path db() {
        return serving.db;
    }

    private static void log(System.Logger.Level level, String line, String mark) {
        Message at = Message.current();
        int number = switch (level) {
            case ALL, TRACE, DEBUG -> 10;
            case INFO -> 20;
            case WARNING -> 30;
            default -> 40;
        };
        Writer logged = new Writer().number(1, number).text(2, line).text(7, mark);
        if (at != null) {
            logged.text(3, at.client()).number(4, at.job()).number(5, at.sequence()).bytes(6, at.trace());
        }
        try {
            send(serving.channel, new Writer().message(7, logged));
        } catch (IOException gone) {
            leave();
        }
    }

    /** Returns this server's key-value store, for use in functions. */
    public static PalmStore store() {
        return new PalmStore("");
    }

    /** Returns the part of the store that belongs to the current message's session. */
    public static PalmStore session() {
        Message at = Message.current();
        if (at == null || at.session().isEmpty()) {
            throw new IllegalStateException("this message has no session: the caller must set one, as in new Options().session(\"cart-7\")");
        }
        return new PalmStore(at.session());
    }

    static Answer ask(int op, String key, byte[] value, String session) {
        return ask(op, key, value, session, Duration.ZERO, null);
    }

    static Answer ask(int op, String key, byte[] value, String session, Duration timeout, Version after) {
        Palm palm = serving;
        if (palm == null) {
            throw new IllegalStateException("calls and the store are only available while PALM serves this program");
        }
        Message at = Message.current();
        Writer ask = new Writer().number(2, op).text(3, key).bytes(4, value).text(5, session).number(6, timeout.toNanos() / 1000);
        if (at != null) {
            long left = at.leftNanos() - (System.nanoTime() - palm.began);
            ask.number(7, at.leftNanos() < 0 ? 0 : Math.max(0, left) / 1000 + 1).bytes(8, at.trace());
        }
        if (after != null) {
            ask.message(9, after.said());
        }
        long number = palm.asks.incrementAndGet();
        CompletableFuture<Answer> answer = new CompletableFuture<>();
        palm.asked.put(number, answer);
        try {
            send(palm.channel, new Writer().message(6, ask.number(1, number)));
        } catch (IOException gone) {
            leave();
        }
        Answer heard = answer.join();
        if (heard.error() != null) {
            throw (PalmException) heard.error().fillInStackTrace(); // it was created on the reader thread
        }
        return heard;
    }

    private Writer offers() {
        PalmServer said = server.getClass().getAnnotation(PalmServer.class);
        String name = said == null || said.name().isEmpty() ? server.getClass().getSimpleName().toLowerCase() : said.name();
        Writer offers = new Writer().number(1, VERSION).text(3, name);
        if (said != null) {
            offers
                .text(2, said.kind().word)
                .text(5, said.partial().name().toLowerCase())
                .number(6, (long) (said.partDeadline() * 1e6))
                .text(7, said.join().name().toLowerCase())
                .number(8, said.consume() ? 1 : 0)
                .number(9, said.every())
                .number(11, said.maxPayloadBytes());
        }
        functions.forEach((function, its) -> {
            PalmFunction options = its.options;
            Writer offered = new Writer()
                .text(1, function)
                .number(2, options.retries())
                .number(3, (long) (options.backoff() * 1e6))
                .number(4, (long) (options.timeout() * 1e6))
                .number(5, options.atMostOnce() ? 1 : 0)
                .number(6, options.concurrency())
                .number(7, options.batch());
            if (!List.of(options.callers()).contains(PalmFunction.ALL)) {
                offered.message(8, texts(1, options.callers()));
            }
            offers.message(4, offered);
            if (options.outputs().length > 0) {
                offers.message(10, new Writer().text(1, function).fields(texts(2, options.outputs())));
            }
        });
        return new Writer().message(1, offers);
    }

    private static Writer texts(int field, String[] texts) {
        Writer all = new Writer();
        for (String one : texts) {
            all.text(field, one);
        }
        return all;
    }

    private void listen() throws IOException {
        send(channel, offers());
        DataInputStream heard = new DataInputStream(new BufferedInputStream(Channels.newInputStream(channel)));
        while (true) {
            byte[] word = new byte[heard.readInt()]; // on EOF, `serve` ends this process
            heard.readFully(word);
            hear(new Reader(word, 0, word.length));
        }
    }

    private void hear(Reader word) throws IOException {
        if (!word.next()) {
            return;
        }
        switch (word.field) {
            case 1 -> {
                for (Reader birth = word.part(); birth.next(); ) {
                    if (birth.field == 5) {
                        db = Path.of(birth.text());
                    }
                }
                runs.setDaemon(true);
                if (isGuest) {
                    runs.setUncaughtExceptionHandler((thread, error) -> {
                        if (!(error instanceof Left)) {
                            error.printStackTrace();
                        }
                    });
                }
                runs.start();
            }
            case 2 -> given.add(new Work(word.part()));
            case 3 -> end();
            case 4 -> {
                Answer answer = Answer.read(word.part());
                asked.remove(answer.number()).complete(answer);
            }
            default -> { } // added by a later release
        }
    }

    private void end() {
        if (server instanceof AutoCloseable closes) {
            try {
                closes.close();
            } catch (Exception error) { // an exception must not prevent the exit
                error.printStackTrace();
            }
        }
        if (isGuest) {
            throw new Left();
        }
        System.exit(0);
    }

    private void run() {
        try (FileInputStream turns = new FileInputStream(path + ".turns");
                FileOutputStream ended = new FileOutputStream(path + ".ended")) {
            start();
            SharedCalls calls = SharedCalls.of(path + ".shared");
            send(channel, new Writer().message(2, new Writer().number(1, calls == null ? 0 : 1)));
            Writer frame = new Writer();
            while (true) {
                Work work = given.take();
                Function function = functions.get(work.function);
                began = rung = System.nanoTime();
                if (calls != null) {
                    calls.reset();
                }
                while (calls == null ? turns.read() == 1 : calls.begin()) {
                    work.call(function, began, frame.frame());
                    if (calls == null || !calls.end(frame)) { // written now, because the next call may crash this process
                        write(ended, frame.framed());
                    }
                    began = System.nanoTime();
                    if (began - rung > NOTIFY_INTERVAL_NS) {
                        ring(false, false);
                    }
                }
                ring(true, false);
            }
        } catch (InterruptedException | IOException gone) {
            leave();
        }
    }

    private void write(FileOutputStream ended, Writer frame) throws IOException {
        if (written + frame.size() > MAX_PENDING_BYTES) {
            ring(false, frame.size() > MAX_PENDING_BYTES);
        }
        written += frame.size();
        ended.write(frame.data(), 0, frame.size());
    }

    private void start() throws IOException {
        if (server instanceof Lifecycle lives) {
            try {
                lives.onStart();
            } catch (Exception | Error error) {
                send(channel, new Writer().message(4, new Writer().text(1, "onStart threw " + error)));
                leave();
            }
        }
    }

    private void ring(boolean isOver, boolean more) throws IOException {
        long now = System.nanoTime();
        send(channel, new Writer().message(3, new Writer().number(1, isOver ? 1 : 0).number(2, now - rung).number(3, more ? 1 : 0)));
        written = 0;
        rung = now;
    }

    private static ByteBuffer framed(Writer word) {
        return ByteBuffer.allocate(4 + word.size()).putInt(word.size()).put(word.data(), 0, word.size()).flip();
    }

    private static void send(SocketChannel channel, Writer word) throws IOException {
        ByteBuffer frame = framed(word);
        synchronized (channel) {
            while (frame.hasRemaining()) {
                channel.write(frame);
            }
        }
    }
}
