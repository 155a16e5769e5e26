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
    /** An open job or call, as the connection sees it. Its methods are called with the lock held. */
    abstract static class Exchange {
        long number;
        /** The {@link System#nanoTime} at which this job or call stops waiting for a gateway. */
        long expiresAt;
        /** Whether this is a live stream, which never expires here, and ends with its connection. */
        boolean isLive;

        /** Called on a new connection, whose gateway does not know this job or call yet. */
        abstract void onConnected();

        /** Called when there is no connection. */
        abstract void onDisconnected();

        /** Returns the next message for the gateway, or null if there is nothing to send. */
        abstract Writer nextMessage();

        abstract void onMessage(Down down);

        abstract void fail(PalmException error);
    }

    /** Payloads that arrive within this time may be batched. */
    static final long BATCH_DELAY_NS = TimeUnit.MILLISECONDS.toNanos(1);

    private static final long POLL_INTERVAL_NS = TimeUnit.MILLISECONDS.toNanos(100);

    /** Guards this object and all open jobs and calls. User code never runs while it is held. */
    final ReentrantLock lock = new ReentrantLock();

    private final Condition changed = lock.newCondition();
    private final List<String> urls;
    private final String token;
    private final Map<Long, Exchange> open = new LinkedHashMap<>();
    private final Set<Exchange> scheduled = new LinkedHashSet<>();
    /** The jobs that are collecting a batch, and the time at which the first of them must send. */
    private final Set<Exchange> batching = new LinkedHashSet<>();
    private long batchDeadline;
    private long lastNumber;
    private Connection connection;
    private boolean isClosed;
    /** The reason why there is no connection. */
    private String lastError = "still connecting";

    Gateways(List<String> urls, String token) {
        this.urls = urls;
        this.token = token;
        start(this::readLoop, "palm-gateways");
        start(this::sendLoop, "palm-gateways-send");
    }

    private static void start(Runnable run, String name) {
        Thread thread = new Thread(run, name);
        thread.setDaemon(true);
        thread.start();
    }

    void open(Exchange exchange) {
        withLock(() -> {
            if (isClosed) {
                throw new PalmException.ClientClosed("the client is closed: create a new one", true);
            }
            exchange.number = ++lastNumber;
            open.put(exchange.number, exchange);
            exchange.onDisconnected();
            if (connection != null) {
                exchange.onConnected();
                schedule(exchange);
            }
        });
    }

    /** Schedules a job or call to send its next message. The caller must hold the lock. */
    void schedule(Exchange exchange) {
        if (scheduled.add(exchange)) {
            changed.signal();
        }
    }

    /** Like {@link #schedule}, but after a short delay for batching. The caller must hold the lock. */
    void scheduleLater(Exchange exchange) {
        if (batching.isEmpty()) {
            batchDeadline = System.nanoTime() + BATCH_DELAY_NS;
            changed.signal();
        }
        batching.add(exchange);
    }

    /** Stops delivering messages to a job or call, and lets it send a final cancellation. */
    void remove(Exchange exchange) {
        withLock(() -> {
            open.remove(exchange.number);
            schedule(exchange);
        });
    }

    void close() {
        withLock(() -> {
            isClosed = true;
            failAll(new PalmException.ClientClosed("the client was closed", false));
            disconnect(connection, "the client is closed");
            changed.signal();
        });
    }

    /** Sends the scheduled messages, batching payloads that arrive during a send, and checks timeouts. */
    private void sendLoop() {
        withLock(() -> {
            for (long nextCheck = System.nanoTime(); !isClosed; ) {
                long now = System.nanoTime();
                if (now - nextCheck >= 0) {
                    nextCheck = now + POLL_INTERVAL_NS;
                    failExpired();
                }
                if (!batching.isEmpty() && now - batchDeadline >= 0) {
                    scheduled.addAll(batching);
                    batching.clear();
                }
                Writer up = connection == null ? null : next();
                if (up == null) {
                    long until = batching.isEmpty() || nextCheck - batchDeadline < 0 ? nextCheck : batchDeadline;
                    changed.awaitNanos(until - System.nanoTime());
                } else {
                    send(up, connection);
                }
            }
        });
    }

    private Writer next() {
        while (!scheduled.isEmpty()) {
            Exchange exchange = scheduled.iterator().next();
            scheduled.remove(exchange);
            Writer up = exchange.nextMessage();
            if (up != null) {
                scheduled.add(exchange); // move to the back of the queue
                return up;
            }
        }
        return null;
    }

    /** Sends a message. The caller must hold the lock, which is released while sending. */
    private void send(Writer up, Connection to) {
        String lastError = null;
        lock.unlock();
        try {
            to.socket.send(up);
        } catch (IOException failed) {
            lastError = failed.toString();
        } finally {
            lock.lock();
        }
        if (lastError != null) {
            disconnect(to, lastError);
        }
    }

    /** The reader thread's loop: connects to each gateway in turn, and reads its messages. */
    private void readLoop() {
        int refusals = 0;
        for (int attempt = 0; !isClosed(); attempt++) {
            String url = urls.get(attempt % urls.size());
            try (GatewaySocket socket = new GatewaySocket(url, token)) {
                refusals = 0;
                listen(new Connection(url, socket));
            } catch (GatewaySocket.Refused refused) {
                PalmException error = permanentError(url, refused.status);
                if (error != null && ++refusals >= urls.size()) {
                    withLock(() -> failAll(error));
                }
                backOff(error == null ? url + ": " + refused : error.getMessage());
            } catch (IOException | IllegalArgumentException failed) { // an IllegalArgumentException means a malformed URL
                backOff(url + ": " + failed);
            }
        }
    }

    /** Returns the permanent error for an HTTP status, or null if a retry may succeed. */
    private static PalmException permanentError(String url, int status) {
        if (status == 401 || status == 403) {
            return new PalmException.AuthRefused(url + ": the token is missing or wrong (HTTP " + status + ")", true);
        }
        return status >= 500 ? null : new PalmException.BadRequest(url + " is not a gateway that clients can use (HTTP " + status + ")", true);
    }

    /** Records why there is no connection, and waits before the next attempt. */
    private void backOff(String reason) {
        withLock(() -> lastError = reason);
        try {
            TimeUnit.NANOSECONDS.sleep(POLL_INTERVAL_NS);
        } catch (InterruptedException unexpected) {
            throw new IllegalStateException("a PALM thread was interrupted", unexpected);
        }
    }

    /** Resumes all open jobs and calls on a new connection, and reads from it until it is lost. */
    private void listen(Connection opened) {
        withLock(() -> {
            connection = opened;
            scheduled.clear();
            open.values().forEach(Exchange::onConnected);
            scheduled.addAll(open.values());
            changed.signal();
            if (isClosed) {
                disconnect(opened, "the client is closed");
            }
        });
        try {
            boolean hasLiveStream = false;
            while (true) {
                Down down = new Down(opened.socket.read());
                onMessage(opened, down);
                // A stream that its reader has closed is noticed at the next keepalive.
                boolean isKeepalive = down.job == 0;
                if (down.isLive || hasLiveStream && (down.isFinished || isKeepalive)) {
                    hasLiveStream = hasLiveStream();
                    opened.socket.setHasLiveStream(hasLiveStream);
                }
            }
        } catch (GatewaySocket.Closed closed) {
            withLock(() -> {
                if (connection == opened && !List.of(1000, 1001, 1012).contains(closed.code)) {
                    // The gateway rejected a message, and so would any other gateway.
                    failAll(new PalmException.BadRequest(opened.url + " closed the connection: " + closed.getMessage(), false));
                }
                disconnect(opened, "the gateway closed the connection");
            });
        } catch (IOException | RuntimeException failed) {
            withLock(() -> disconnect(opened, failed.toString()));
        }
    }

    private void onMessage(Connection from, Down down) {
        withLock(() -> {
            Exchange exchange = connection == from ? open.get(down.job) : null;
            if (exchange != null) {
                if (down.isFinished) {
                    open.remove(down.job);
                }
                exchange.onMessage(down);
            }
        });
    }

    private void failExpired() {
        long now = System.nanoTime();
        for (Exchange exchange : new ArrayList<>(open.values())) {
            if (!exchange.isLive && now - exchange.expiresAt > 0) {
                open.remove(exchange.number);
                exchange.fail(new PalmException.WaitTimeout(
                    connection == null ? "no gateway answers: " + lastError : "the gateway does not respond: " + connection.url, false));
            }
        }
    }

    private void failAll(PalmException error) {
        List<Exchange> all = new ArrayList<>(open.values());
        open.clear();
        all.forEach(exchange -> exchange.fail(error));
    }

    private void disconnect(Connection lost, String reason) {
        if (connection == lost && lost != null) {
            connection = null;
            lastError = lost.url + ": " + reason;
            lost.socket.close();
            failLiveStreams();
            open.values().forEach(Exchange::onDisconnected);
        }
    }

    private void failLiveStreams() {
        for (Exchange exchange : new ArrayList<>(open.values())) {
            if (exchange.isLive) {
                open.remove(exchange.number);
                exchange.fail(new PalmException.FateUnknown(
                    "the live stream lost its gateway, and is never repeated: start a new one (" + lastError + ")", false));
            }
        }
    }

    private boolean hasLiveStream() {
        lock.lock();
        try {
            return open.values().stream().anyMatch(exchange -> exchange.isLive);
        } finally {
            lock.unlock();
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
        } catch (InterruptedException unexpected) {
            throw new IllegalStateException("a PALM thread was interrupted", unexpected);
        } finally {
            lock.unlock();
        }
    }

    private record Connection(String url, GatewaySocket socket) {}
}
