package io.palm;

import io.palm.Wire.Writer;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Objects;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * A stream of messages through a cluster. Iterate over it for the results: {@code for (Result result : job)}.
 *
 * <p>A background thread reads the source and stays at most one window ahead of the results that you have read, so the
 * source can be infinite. Read results from one thread only. If the whole job fails, {@link #hasNext} throws the error
 * after the last result. Closing an unfinished job cancels it.
 */
public final class PalmJob extends Gateways.Open implements Iterator<Result>, Iterable<Result>, AutoCloseable {
    /** Message counts by outcome. A message is in flight until it has ended and its results have been read. */
    public record Ledger(long sent, long delivered, long failed, long expired, long deadLettered, long inFlight) {}

    /** Results that arrived together, the number of their messages, and the connection that carried them. */
    private record Chunk(List<Result> results, int messages, int connection) {}

    private static final int GATHERED_BYTES = 1 << 18;

    private final Gateways gateways;
    private final Writer begin;
    private final long patienceNanos;
    private final Iterator<?> source;
    private final Thread reader = new Thread(this::read, "palm-source");

    /** Used only by the caller's thread. */
    private Chunk taking;
    private Iterator<Result> rest = Collections.emptyIterator();

    // The remaining fields are guarded by the lock of the gateways.
    private final Condition wanted;
    private final Condition came;
    /** The payloads of unfinished messages, kept for failover to another gateway. */
    private final Payloads payloads = new Payloads();
    /** Messages before this index have been sent to some gateway. */
    private long everSent;
    private final Deque<Chunk> coming = new ArrayDeque<>();
    /** Whether the route has a reduction, and the number of messages in it. Their payloads are not kept. */
    private boolean reduces;
    private long folding;
    private long delivered;
    private long failed;
    private long expired;
    private long deadLettered;
    private boolean sourceEnded;
    private boolean isOver;
    private boolean isCancelled;
    private Throwable failure;

    /** The state of the current connection. */
    private int connection;
    private boolean hasBegun;
    private boolean hasEnded;
    private boolean wasDemanded;
    private int demand;
    private int taken;
    /** The index of the next message to send on this connection, and the number of unsent messages. */
    private long next;
    private int unsent;
    /** Whether the source met the last demand immediately. It probably will again, so batching is worthwhile. */
    private boolean isQuick;
    /** The time of the last demand, and the time at which the first unsent payload was read. */
    private long demandedAt;
    private long firstAt;
    /** Payload bytes on this connection: those sent, those sent or waiting, and the gateway's limit. */
    private long sentBytes;
    private long readBytes;
    private long untilBytes;

    PalmJob(Gateways gateways, Writer begin, Options options, Iterator<?> source) {
        this.gateways = gateways;
        this.begin = begin;
        this.source = source;
        patienceNanos = options.timeout.isZero() ? TimeUnit.SECONDS.toNanos(30) : options.timeout.toNanos();
        wanted = gateways.lock.newCondition();
        came = gateways.lock.newCondition();
        gateways.open(this);
        reader.setDaemon(true);
        reader.start();
    }

    // -- for the caller ------------------------------------------------------------------------------------------------------

    @Override
    public boolean hasNext() {
        while (!rest.hasNext()) {
            taking = take(taking);
            if (taking == null) {
                return false;
            }
            rest = taking.results.iterator();
        }
        return true;
    }

    @Override
    public Result next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return rest.next();
    }

    @Override
    public Iterator<Result> iterator() {
        return this;
    }

    /** Returns the results as a stream. Closing the stream closes the job. */
    public Stream<Result> stream() {
        int is = Spliterator.ORDERED | Spliterator.NONNULL;
        return StreamSupport.stream(Spliterators.spliteratorUnknownSize(this, is), false).onClose(this::close);
    }

    /** Returns the current message counts. */
    public Ledger ledger() {
        gateways.lock.lock();
        try {
            long ended = delivered + failed + expired + deadLettered;
            return new Ledger(payloads.end(), delivered, failed, expired, deadLettered, payloads.end() - ended);
        } finally {
            gateways.lock.unlock();
        }
    }

    /** Cancels the job if it is unfinished. Messages that have not started are not run. */
    @Override
    public void close() {
        gateways.lock.lock();
        try {
            if (!isOver) {
                isCancelled = true;
                end(null);
                gateways.leave(this);
            }
            coming.clear();
        } finally {
            gateways.lock.unlock();
        }
    }

    private Chunk take(Chunk done) {
        gateways.lock.lock();
        try {
            if (done != null) {
                delivered += done.messages;
                if (done.connection == connection && !isOver) {
                    taken++;
                    gateways.speak(this);
                }
            }
            while (coming.isEmpty() && !isOver) {
                came.await();
            }
            Chunk next = coming.poll();
            if (next == null && failure != null) {
                Throwable why = failure;
                failure = null;
                if (why instanceof Error error) {
                    throw error;
                }
                throw (RuntimeException) why;
            }
            return next;
        } catch (InterruptedException nobodyWaits) {
            close();
            Thread.currentThread().interrupt();
            throw new PalmException.JobCancelled("the thread that took the results was interrupted", false);
        } finally {
            gateways.lock.unlock();
        }
    }

    // -- the source ----------------------------------------------------------------------------------------------------------

    private void read() {
        Throwable thrown = null;
        try {
            boolean hasRoom = false;
            while ((hasRoom || isWanted()) && source.hasNext()) {
                byte[] payload = PayloadType.encode(Objects.requireNonNull(source.next(), "a payload is null"));
                PalmClient.check(payload);
                hasRoom = offer(payload);
            }
        } catch (RuntimeException | Error error) { // rethrown to the caller
            thrown = error;
        }
        gateways.lock.lock();
        try {
            if (!isOver) {
                failure = thrown;
                sourceEnded = true;
                gateways.speak(this);
            }
        } finally {
            gateways.lock.unlock();
        }
    }

    private boolean isWanted() {
        gateways.lock.lock();
        try {
            while (!hasRoom() && !isOver) {
                wanted.await();
            }
            return !isOver;
        } catch (InterruptedException over) {
            return false;
        } finally {
            gateways.lock.unlock();
        }
    }

    private boolean hasRoom() {
        return demand > unsent && readBytes < untilBytes;
    }

    /** Queues a payload, and returns whether there is room for another. */
    private boolean offer(byte[] payload) {
        gateways.lock.lock();
        try {
            if (!isOver) {
                payloads.add(payload);
                readBytes += payload.length;
                if (unsent++ == 0) {
                    firstAt = System.nanoTime();
                    gateways.speak(this);
                }
                if (!hasRoom()) {
                    isQuick = System.nanoTime() - demandedAt < Gateways.GATHER_NS;
                    gateways.speak(this);
                }
            }
            return hasRoom() && !isOver;
        } finally {
            gateways.lock.unlock();
        }
    }

    // -- the gateway ---------------------------------------------------------------------------------------------------------

    @Override
    void begin() {
        givesUpAt = System.nanoTime() + Long.MAX_VALUE / 2; // the gateway enforces the timeout
        connection++;
        hasBegun = hasEnded = wasDemanded = false;
        demand = taken = 0;
        next = payloads.first();
        unsent = payloads.size();
        sentBytes = untilBytes = readBytes = 0;
        for (long place = next; place < payloads.end(); place++) {
            byte[] payload = payloads.get(place);
            readBytes += payload == null ? 0 : payload.length;
        }
    }

    @Override
    void pause() {
        givesUpAt = System.nanoTime() + patienceNanos;
        if (reduces && !isOver) {
            end(new PalmException.FateUnknown("the gateway was lost along with the reduction's partial results: submit the job again", false));
        }
    }

    @Override
    Writer say() {
        Writer up = new Writer().number(1, number);
        int empty = up.size();
        if (isCancelled) {
            boolean isKnown = hasBegun;
            hasBegun = false;
            return isKnown ? up.number(6, 1) : null;
        }
        if (!hasBegun) {
            hasBegun = true;
            up.message(2, beginning());
        }
        boolean gathers = isQuick && unsent > 0 && hasRoom() && !sourceEnded;
        if (gathers && System.nanoTime() - firstAt >= Gateways.GATHER_NS) {
            isQuick = gathers = false;
        } else if (gathers) {
            gateways.speakLater(this);
        }
        while (!gathers && demand > 0 && sentBytes < untilBytes && unsent > 0 && up.size() < GATHERED_BYTES) {
            byte[] payload = payloads.get(next++);
            if (payload == null) {
                continue; // it has already ended, with an unknown outcome
            }
            unsent--;
            demand--;
            sentBytes += payload.length;
            up.bytes(3, payload);
            if (reduces) {
                payloads.remove(next - 1);
                folding++;
            }
        }
        everSent = Math.max(everSent, next);
        if (sentBytes >= untilBytes) {
            up.number(7, demand);
            demand = 0;
        }
        if (sourceEnded && unsent == 0 && wasDemanded && !hasEnded) {
            hasEnded = true;
            up.number(4, 1);
        }
        up.number(5, taken);
        taken = 0;
        return up.size() == empty ? null : up;
    }

    private Writer beginning() {
        Writer told = new Writer().fields(begin);
        for (long place = payloads.first(); place < everSent; place++) {
            if (payloads.get(place) != null) {
                told.entry(9, place);
            }
        }
        return told.number(10, everSent);
    }

    @Override
    void hear(Down down) {
        reduces |= down.reduces;
        if (down.places.length > 0) {
            List<Result> results = new ArrayList<>(down.places.length);
            int good = 0;
            boolean arePlain = !reduces && down.outcomes.length == 0;
            for (int i = 0; i < down.places.length; i++) {
                long place = down.places[i];
                if (arePlain) {
                    if (hasEnded(place)) {
                        results.add(new Result(place, down.payloads.get(i), null));
                        good++;
                    }
                } else if (reduces || hasEnded(place)) {
                    List<Result> its = down.results(i);
                    results.addAll(its);
                    int ended = count(its.isEmpty() ? null : its.get(0).error());
                    good += reduces ? 0 : ended;
                    folding -= reduces ? 1 - ended : 0;
                }
            }
            coming.add(new Chunk(results, good, connection));
            came.signal();
        }
        if (down.demand > 0) {
            demand += down.demand;
            untilBytes = down.untilBytes == 0 ? Long.MAX_VALUE : down.untilBytes;
            wasDemanded = true;
            demandedAt = System.nanoTime();
            wanted.signal();
            gateways.speak(this);
        }
        if (down.over) {
            end(down.error);
        }
    }

    /** Marks a message as ended. Returns false if it had already ended. */
    private boolean hasEnded(long place) {
        byte[] payload = payloads.remove(place);
        if (payload != null && place >= next) { // it was only sent to an earlier gateway
            unsent--;
            readBytes -= payload.length;
            wanted.signal();
        }
        return payload != null;
    }

    /** Counts a failure and returns 0, or returns 1 for a success, which is counted once its results have been read. */
    private int count(PalmException error) {
        if (error == null) {
            return 1;
        } else if (error instanceof PalmException.DeadlineExpired) {
            expired++;
        } else if (error instanceof PalmException.DeadLettered) {
            deadLettered++;
        } else {
            failed++;
        }
        return 0;
    }

    @Override
    void fail(PalmException error) {
        end(error);
    }

    private void end(PalmException error) {
        isOver = true;
        failure = failure == null ? error : failure;
        if (error == null && !isCancelled) {
            delivered += folding;
        } else {
            failed += folding;
        }
        folding = 0;
        failed += payloads.size();
        payloads.clear();
        unsent = 0;
        came.signalAll();
        wanted.signalAll();
        if (Thread.currentThread() != reader) {
            reader.interrupt();
        }
    }
}
