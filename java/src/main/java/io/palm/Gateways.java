package io.palm;

import io.palm.Wire.Writer;
import java.io.IOException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;

/** A connection to one of several gateways. If it is lost, open jobs and calls fail over to the next gateway. */
final class Gateways {
    /** An open job or call. Its methods are called with the lock held. */
    abstract static class Open {
        long number;
        /** The {@link System#nanoTime} at which it stops waiting for a gateway. */
        long givesUpAt;

        /** Called on a new connection, whose gateway does not know this job or call yet. */
        abstract void begin();

        /** Called when there is no connection. */
        abstract void pause();

        /** Returns the next message for the gateway, or null if there is nothing to send. */
        abstract Writer say();

        abstract void hear(Down down);

        abstract void fail(PalmException error);
    }

    /** Payloads that arrive within this time may be batched. */
    static final long GATHER_NS = TimeUnit.MILLISECONDS.toNanos(1);

    private static final long POLL_INTERVAL_NS = TimeUnit.MILLISECONDS.toNanos(100);

    /** Guards this object and all open jobs and calls. User code never runs while it is held. */
    final ReentrantLock lock = new ReentrantLock();

    private final Condition changed = lock.newCondition();
    private final List<String> urls;
    private final String token;
    private final Map<Long, Open> open = new LinkedHashMap<>();
    private final Set<Open> speaking = new LinkedHashSet<>();
    /** The jobs that are collecting a batch, and the time at which the first of them must send. */
    private final Set<Open> gathering = new LinkedHashSet<>();
    private long gathersUntil;
    private long numbers;
    private Connection connection;
    private boolean isClosed;
    /** The reason why there is no connection. */
    private String trouble = "none has answered yet";

    Gateways(List<String> urls, String token) {
        this.urls = urls;
        this.token = token;
        start(this::read, "palm-gateways");
        start(this::send, "palm-gateways-send");
    }

    private static void start(Runnable run, String name) {
        Thread thread = new Thread(run, name);
        thread.setDaemon(true);
        thread.start();
    }

    void open(Open one) {
        withLock(() -> {
            if (isClosed) {
                throw new PalmException.ClientClosed("the client is closed: make a new one", true);
            }
            one.number = ++numbers;
            open.put(one.number, one);
            one.pause();
            if (connection != null) {
                one.begin();
                speak(one);
            }
        });
    }

    /** Schedules a job or call to send its next message. The caller must hold the lock. */
    void speak(Open one) {
        if (speaking.add(one)) {
            changed.signal();
        }
    }

    /** Like {@link #speak}, but after a short delay for batching. The caller must hold the lock. */
    void speakLater(Open one) {
        if (gathering.isEmpty()) {
            gathersUntil = System.nanoTime() + GATHER_NS;
            changed.signal();
        }
        gathering.add(one);
    }

    /** Stops delivering messages to a job or call, and lets it send a final cancellation. */
    void leave(Open one) {
        withLock(() -> {
            open.remove(one.number);
            speak(one);
        });
    }

    void close() {
        withLock(() -> {
            isClosed = true;
            failAll(new PalmException.ClientClosed("the client was closed", false));
            lose(connection, "the client is closed");
            changed.signal();
        });
    }

    /** The sender thread's loop. Payloads that arrive during a send are batched into the next. Also checks timeouts. */
    private void send() {
        withLock(() -> {
            for (long look = System.nanoTime(); !isClosed; ) {
                long now = System.nanoTime();
                if (now - look >= 0) {
                    look = now + POLL_INTERVAL_NS;
                    giveUp();
                }
                if (!gathering.isEmpty() && now - gathersUntil >= 0) {
                    speaking.addAll(gathering);
                    gathering.clear();
                }
                Writer up = connection == null ? null : next();
                if (up == null) {
                    long until = gathering.isEmpty() || look - gathersUntil < 0 ? look : gathersUntil;
                    changed.awaitNanos(until - System.nanoTime());
                } else {
                    send(up, connection);
                }
            }
        });
    }

    private Writer next() {
        while (!speaking.isEmpty()) {
            Open one = speaking.iterator().next();
            speaking.remove(one);
            Writer up = one.say();
            if (up != null) {
                speaking.add(one); // move to the back of the queue
                return up;
            }
        }
        return null;
    }

    /** Sends a message. The caller must hold the lock, which is released while sending. */
    private void send(Writer up, Connection to) {
        String trouble = null;
        lock.unlock();
        try {
            to.socket.send(up);
        } catch (IOException failed) {
            trouble = failed.toString();
        } finally {
            lock.lock();
        }
        if (trouble != null) {
            lose(to, trouble);
        }
    }

    /** The reader thread's loop: connects to each gateway in turn, and reads its messages. */
    private void read() {
        int refusals = 0;
        for (int at = 0; !isClosed(); at++) {
            String url = urls.get(at % urls.size());
            try (GatewaySocket socket = new GatewaySocket(url, token)) {
                refusals = 0;
                listen(new Connection(url, socket));
            } catch (GatewaySocket.Refused refused) {
                PalmException error = objection(url, refused.status);
                if (error != null && ++refusals >= urls.size()) {
                    withLock(() -> failAll(error));
                }
                pause(error == null ? url + ": " + refused : error.getMessage());
            } catch (IOException | IllegalArgumentException failed) { // the latter means a malformed URL
                pause(url + ": " + failed);
            }
        }
    }

    /** Returns the permanent error for an HTTP status, or null if a retry may succeed. */
    private static PalmException objection(String url, int status) {
        if (status == 401 || status == 403) {
            return new PalmException.AuthRefused(url + ": the token is missing or wrong (HTTP " + status + ")", true);
        }
        return status >= 500 ? null : new PalmException.BadRequest(url + " is not a gateway that clients can use (HTTP " + status + ")", true);
    }

    /** Records why there is no connection, and waits before the next attempt. */
    private void pause(String why) {
        withLock(() -> trouble = why);
        try {
            TimeUnit.NANOSECONDS.sleep(POLL_INTERVAL_NS);
        } catch (InterruptedException nobody) {
            throw new IllegalStateException("a PALM thread was interrupted", nobody);
        }
    }

    /** Resumes all open jobs and calls on a new connection, and reads from it until it is lost. */
    private void listen(Connection made) {
        withLock(() -> {
            connection = made;
            speaking.clear();
            open.values().forEach(Open::begin);
            speaking.addAll(open.values());
            changed.signal();
            if (isClosed) {
                lose(made, "the client is closed");
            }
        });
        try {
            while (true) {
                hear(made, new Down(made.socket.read()));
            }
        } catch (GatewaySocket.Closed closed) {
            withLock(() -> {
                if (connection == made && !List.of(1000, 1001, 1012).contains(closed.code)) {
                    // The next gateway would reject the same message.
                    failAll(new PalmException.BadRequest(made.url + " closed the connection: " + closed.getMessage(), false));
                }
                lose(made, "it closed the connection");
            });
        } catch (IOException | RuntimeException failed) {
            withLock(() -> lose(made, failed.toString()));
        }
    }

    private void hear(Connection from, Down down) {
        withLock(() -> {
            Open one = connection == from ? open.get(down.job) : null;
            if (one != null) {
                if (down.over) {
                    open.remove(down.job);
                }
                one.hear(down);
            }
        });
    }

    private void giveUp() {
        long now = System.nanoTime();
        for (Open one : new ArrayList<>(open.values())) {
            if (now - one.givesUpAt > 0) {
                open.remove(one.number);
                one.fail(new PalmException.WaitTimeout(
                    connection == null ? "no gateway answers: " + trouble : "the gateway does not answer: " + connection.url, false));
            }
        }
    }

    private void failAll(PalmException error) {
        List<Open> all = new ArrayList<>(open.values());
        open.clear();
        all.forEach(one -> one.fail(error));
    }

    private void lose(Connection lost, String why) {
        if (connection == lost && lost != null) {
            connection = null;
            trouble = lost.url + ": " + why;
            lost.socket.close();
            open.values().forEach(Open::pause);
        }
    }

    private boolean isClosed() {
        lock.lock();
        try {
            return isClosed;
        } finally {
            lock.unlock();
        }
    }

    private interface Step {
        void run() throws InterruptedException;
    }

    private void withLock(Step step) {
        lock.lock();
        try {
            step.run();
        } catch (InterruptedException nobody) {
            throw new IllegalStateException("a PALM thread was interrupted", nobody);
        } finally {
            lock.unlock();
        }
    }

    private record Connection(String url, GatewaySocket socket) {}
}
