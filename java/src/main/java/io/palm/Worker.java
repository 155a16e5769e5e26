package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.SocketChannel;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Supplier;

/**
 * This process's end of the worker protocol (protos/worker.proto). One thread reads the instance's messages, another
 * makes ordinary calls one at a time, and a pool runs the functions that have {@link PalmFunction#threads}.
 */
final class Worker {
    /** The instance is notified of new outcomes when they reach this size, or after this interval. */
    private static final int MAX_PENDING_BYTES = 32 << 10;
    private static final long NOTIFY_INTERVAL_NS = 1_000_000;

    private static volatile Worker current;
    /** Whether the server runs inside a test JVM, which must outlive it. */
    private static volatile boolean isInTestJvm;

    /** Thrown instead of exiting the JVM, to stop the threads of a server inside a test JVM. */
    private static final class SimulatedExit extends Error {
        private static final long serialVersionUID = 1;

        SimulatedExit() {
            super("the simulated process has ended", null, false, false);
        }
    }

    final InstanceConnection connection;
    final ProgressSender progress;
    private final String path;
    private final Object server;
    private final ServerClass serverClass;
    private final Map<String, Function> functions;
    private volatile Settings settings;
    /** Whether the simulated process has ended. Any other interrupt of {@link #serialThread} comes from a function. */
    private volatile boolean hasEnded;
    /** All unfinished work by its number, and the work that waits for {@link #serialThread}. */
    private final Map<Long, Work> unfinished = new ConcurrentHashMap<>();
    private final BlockingQueue<Work> queue = new LinkedBlockingQueue<>();
    private final Thread serialThread = newThread(this::runSerialCalls, "palm-functions");
    /** The pool needs no limit, because the instance sends no more calls than the functions allow. */
    private final ExecutorService pool = Executors.newCachedThreadPool(run -> newThread(run, "palm-concurrent"));
    /** The bytes written since the last notification, and the time of that notification or of the start of the work. */
    private int pendingBytes;
    private long notifiedAt;

    private Worker(String path, InstanceConnection connection, Object server) {
        this.path = path;
        this.connection = connection;
        progress = new ProgressSender(connection);
        this.server = server;
        serverClass = ServerClass.of(server);
        functions = serverClass.functions(server);
    }

    /** Serves until the process ends. Returns if the server cannot be created, or if it runs in a test JVM. */
    static void serve(String path, Supplier<?> factory, boolean inTestJvm) {
        isInTestJvm = inTestJvm;
        try {
            connect(path, factory);
        } catch (SimulatedExit exit) {
            if (current != null) {
                current.connection.failRequests(exit);
                current.hasEnded = true;
                current.serialThread.interrupt();
                current.pool.shutdownNow();
            }
        }
    }

    static Worker current() {
        if (current == null) {
            throw new IllegalStateException("calls, logs and the store are only available while PALM serves this program");
        }
        return current;
    }

    Settings settings() {
        return settings;
    }

    /** Sends a log record. {@code mark} is the name of a mark, or empty. */
    void log(System.Logger.Level level, String line, String mark) {
        int pythonLevel = switch (level) {
            case ALL, TRACE, DEBUG -> 10;
            case INFO -> 20;
            case WARNING -> 30;
            default -> 40;
        };
        Writer logged = new Writer().number(1, pythonLevel).text(2, line).text(7, mark);
        Message message = Message.current();
        if (message != null) {
            logged.text(3, message.client()).number(4, message.job()).number(5, message.sequence()).bytes(6, message.trace());
        }
        connection.send(InstanceConnection.LOGGED, logged);
    }

    private static void connect(String path, Supplier<?> factory) {
        try (SocketChannel channel = SocketChannel.open(StandardProtocolFamily.UNIX)) {
            channel.connect(UnixDomainSocketAddress.of(path));
            InstanceConnection connection = new InstanceConnection(channel, Worker::halt);
            try {
                current = new Worker(path, connection, factory.get());
            } catch (RuntimeException | Error error) {
                connection.send(InstanceConnection.FAILED, new Writer().text(1, error.toString()));
                return;
            }
            connection.send(InstanceConnection.OFFERS, Offers.encode(current.serverClass, current.functions.values()));
            while (true) {
                current.onMessage(connection.receive());
            }
        } catch (IOException instanceExited) {
            halt();
        }
    }

    private void onMessage(Reader message) {
        switch (message.next() ? message.field : 0) {
            case 1 -> {
                settings = Settings.read(message.nested());
                serialThread.start();
            }
            case 2 -> onWork(new Work(message.nested()));
            case 3 -> shutDown();
            case 4 -> connection.onAnswer(Answer.read(message.nested()));
            case 5 -> onCancel(message.nested());
            default -> { } // added by a later release
        }
    }

    private void onWork(Work work) {
        unfinished.put(work.number, work);
        if (work.isConcurrent) {
            pool.execute(() -> runConcurrentCall(work));
        } else {
            queue.add(work);
        }
    }

    private void onCancel(Reader cancel) {
        Work work = null;
        boolean interrupts = false;
        while (cancel.next()) {
            switch (cancel.field) {
                case 1 -> work = unfinished.get(cancel.number());
                case 2 -> interrupts = cancel.number() != 0;
                case 3 -> {
                    Work requested = unfinished.get(cancel.number());
                    if (requested != null) {
                        requested.isRequested = true;
                    }
                }
                default -> { } // added by a later release
            }
        }
        if (work != null) {
            work.isCancelled = true;
            if (interrupts) {
                connection.betweenSends(work::interrupt);
            }
        }
    }

    private void shutDown() {
        if (server instanceof AutoCloseable closeable) {
            try {
                closeable.close();
            } catch (Exception error) { // an exception must not prevent the exit
                error.printStackTrace();
            }
        }
        if (isInTestJvm) {
            throw new SimulatedExit();
        }
        System.exit(0);
    }

    private void runConcurrentCall(Work work) {
        long startedAt = System.nanoTime();
        Writer outcomes = new Writer();
        ThreadState clean = new ThreadState();
        work.setThread(Thread.currentThread());
        work.call(functions.get(work.function), startedAt, outcomes);
        work.setThread(null);
        progress.flush();
        Work.CURRENT.remove();
        clean.restore();
        unfinished.remove(work.number);
        connection.send(InstanceConnection.FINISHED, new Writer().number(1, work.number).message(2, outcomes).number(3, System.nanoTime() - startedAt));
    }

    private void runSerialCalls() {
        try (FileInputStream claimPipe = new FileInputStream(path + ".turns");
                FileOutputStream outcomePipe = new FileOutputStream(path + ".ended")) {
            if (settings.revision() < Settings.MIN_REVISION) {
                failToStart(Release.oldPeerRefusal("`palm run`"));
            }
            runStartHook();
            ThreadState clean = new ThreadState();
            clean.restore(); // onStart may have left the interrupt flag set
            SharedCalls shared = SharedCalls.of(path + ".shared");
            connection.send(InstanceConnection.READY, new Writer().flag(1, shared != null).flag(2, true));
            Writer frame = new Writer();
            for (Work work; (work = nextWork()) != null; ) {
                Function function = functions.get(work.function);
                long now = notifiedAt = System.nanoTime();
                if (shared != null) {
                    shared.reset();
                }
                while (shared == null ? claimPipe.read() == 1 : shared.claimCall()) {
                    work.call(function, now, frame.frame());
                    clean.restore();
                    progress.flush();
                    if (shared == null || !shared.writeOutcome(frame)) { // written now, because the next call may crash this process
                        write(outcomePipe, frame.framed());
                    }
                    now = System.nanoTime();
                    if (now - notifiedAt > NOTIFY_INTERVAL_NS) {
                        notifyInstance(false, false);
                    }
                }
                unfinished.remove(work.number);
                notifyInstance(true, false);
            }
        } catch (IOException instanceExited) {
            halt();
        }
    }

    /** Waits for work. Returns null when the simulated process has ended. */
    private Work nextWork() {
        while (!hasEnded) {
            try {
                return queue.take();
            } catch (InterruptedException late) {
                // A function's timer may interrupt this thread after the function has returned.
            }
        }
        return null;
    }

    private void failToStart(String reason) {
        connection.send(InstanceConnection.FAILED, new Writer().text(1, reason));
        halt();
    }

    private void runStartHook() {
        if (server instanceof Lifecycle lifecycle) {
            try {
                lifecycle.onStart();
            } catch (Exception | Error error) {
                failToStart("onStart threw " + error);
            }
        }
    }

    private void write(FileOutputStream outcomePipe, Writer frame) throws IOException {
        if (pendingBytes + frame.size() > MAX_PENDING_BYTES) {
            notifyInstance(false, frame.size() > MAX_PENDING_BYTES);
        }
        pendingBytes += frame.size();
        outcomePipe.write(frame.data(), 0, frame.size());
    }

    /** Tells the instance that there are outcomes to read. See Ring in protos/worker.proto. */
    private void notifyInstance(boolean isWorkFinished, boolean isNextOutcomeLarge) {
        long now = System.nanoTime();
        connection.send(InstanceConnection.OUTCOMES_READY, new Writer().flag(1, isWorkFinished).number(2, now - notifiedAt).flag(3, isNextOutcomeLarge));
        pendingBytes = 0;
        notifiedAt = now;
    }

    /** Creates a thread that ends the process if it fails, because the instance would otherwise wait for it forever. */
    private static Thread newThread(Runnable run, String name) {
        Thread thread = new Thread(run, name);
        thread.setDaemon(true);
        thread.setUncaughtExceptionHandler((failed, error) -> {
            if (!(error instanceof SimulatedExit)) {
                error.printStackTrace();
            }
            if (!isInTestJvm) {
                halt();
            }
        });
        return thread;
    }

    /** Ends this process at once, even during a function call. */
    private static void halt() {
        if (isInTestJvm) {
            throw new SimulatedExit();
        }
        Runtime.getRuntime().halt(1);
    }
}
