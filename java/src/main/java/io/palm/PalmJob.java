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
 * <p>A background thread reads the payloads, and pauses while too many results are unread, so the iterable of payloads
 * can be infinite. Read results from one thread only. If the whole job fails, {@link #hasNext} throws the error
 * after the last result. Closing an unfinished job cancels it.
 */
public final class PalmJob extends Gateways.Exchange implements Iterator<Result>, Iterable<Result>, AutoCloseable {
    /** Message counts by outcome. A message is in flight until it has ended and its results have been read. */
    public record Ledger(long sent, long delivered, long failed, long expired, long deadLettered, long inFlight) {}

    /** Results that arrived together, the number of their messages, and the connection that carried them. */
    private record Chunk(List<Result> results, int messages, int connection) {}

    private static final int MAX_BATCH_BYTES = 1 << 18;

    private final Gateways gateways;
    private final Writer begin;
    private final long reconnectTimeoutNanos;
    private final Iterator<?> source;
    private final Thread reader = new Thread(this::read, "palm-source");

    /** Used only by the caller's thread. */
    private Chunk currentChunk;
    private Iterator<Result> unreadResults = Collections.emptyIterator();

    // The remaining fields are guarded by gateways.lock.
    private final Condition roomAvailable;
    private final Condition resultsAvailable;
    /** The payloads of unfinished messages, kept for failover to another gateway. */
    private final Payloads payloads = new Payloads();
    /** Messages before this index have been sent to some gateway. */
    private long sentEnd;
    private final Deque<Chunk> chunks = new ArrayDeque<>();
    /** Whether the route has a reduction, and the number of messages in it. Their payloads are not kept. */
    private boolean hasReduction;
    private long messagesInReduction;
    private long delivered;
    private long failed;
    private long expired;
    private long deadLettered;
    private boolean sourceEnded;
    private boolean isFinished;
    private boolean isCancelled;
    private Throwable failure;

    /** The state of the current connection. */
    private int connection;
    private boolean hasBegun;
    private boolean hasSentEnd;
    private boolean hasReceivedDemand;
    private int demand;
    private int consumedChunks;
    /** The index of the next message to send on this connection, and the number of unsent messages. */
    private long next;
    private int unsent;
    /** Whether the source immediately produced all payloads that the gateway last asked for. If so, waiting to batch is worthwhile. */
    private boolean isSourceFast;
    /** The time of the last demand, and the time at which the first unsent payload was read. */
    private long demandedAt;
    private long firstUnsentAt;
    /** Payload bytes on this connection: those sent, those sent or waiting, and the gateway's limit. */
    private long sentBytes;
    private long readBytes;
    private long untilBytes;

    PalmJob(Gateways gateways, Writer begin, Options options, Iterator<?> source) {
        this.gateways = gateways;
        this.begin = begin;
        this.source = source;
        reconnectTimeoutNanos = options.timeout.isZero() ? TimeUnit.SECONDS.toNanos(30) : options.timeout.toNanos();
        roomAvailable = gateways.lock.newCondition();
        resultsAvailable = gateways.lock.newCondition();
        gateways.open(this);
        reader.setDaemon(true);
        reader.start();
    }

    // -- called by the user --------------------------------------------------------------------------------------------------

    @Override
    public boolean hasNext() {
        while (!unreadResults.hasNext()) {
            currentChunk = nextChunk(currentChunk);
            if (currentChunk == null) {
                return false;
            }
            unreadResults = currentChunk.results.iterator();
        }
        return true;
    }

    @Override
    public Result next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return unreadResults.next();
    }

    @Override
    public Iterator<Result> iterator() {
        return this;
    }

    /** Returns the results as a stream. Closing the stream closes the job. */
    public Stream<Result> stream() {
        int characteristics = Spliterator.ORDERED | Spliterator.NONNULL;
        return StreamSupport.stream(Spliterators.spliteratorUnknownSize(this, characteristics), false).onClose(this::close);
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
            if (!isFinished) {
                isCancelled = true;
                end(null);
                gateways.remove(this);
            }
            chunks.clear();
        } finally {
            gateways.lock.unlock();
        }
    }

    private Chunk nextChunk(Chunk done) {
        gateways.lock.lock();
        try {
            if (done != null) {
                delivered += done.messages;
                if (done.connection == connection && !isFinished) {
                    consumedChunks++;
                    gateways.schedule(this);
                }
            }
            while (chunks.isEmpty() && !isFinished) {
                resultsAvailable.await();
            }
            Chunk next = chunks.poll();
            if (next == null && failure != null) {
                Throwable cause = failure;
                failure = null;
                if (cause instanceof Error error) {
                    throw error;
                }
                throw (RuntimeException) cause;
            }
            return next;
        } catch (InterruptedException interrupted) {
            close();
            Thread.currentThread().interrupt();
            throw new PalmException.JobCancelled("the thread that was reading the results was interrupted", false);
        } finally {
            gateways.lock.unlock();
        }
    }

    // -- the source ----------------------------------------------------------------------------------------------------------

    private void read() {
        Throwable thrown = null;
        try {
            boolean hasRoom = false;
            while ((hasRoom || awaitRoom()) && source.hasNext()) {
                byte[] payload = PayloadType.encode(Objects.requireNonNull(source.next(), "a payload is null"));
                PalmClient.checkSize(payload);
                hasRoom = offer(payload);
            }
        } catch (RuntimeException | Error error) { // rethrown to the caller
            thrown = error;
        }
        gateways.lock.lock();
        try {
            if (!isFinished) {
                failure = thrown;
                sourceEnded = true;
                gateways.schedule(this);
            }
        } finally {
            gateways.lock.unlock();
        }
    }

    /** Waits until another payload may be read. Returns false if the job has ended. */
    private boolean awaitRoom() {
        gateways.lock.lock();
        try {
            while (!hasRoom() && !isFinished) {
                roomAvailable.await();
            }
            return !isFinished;
        } catch (InterruptedException jobEnded) {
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
            if (!isFinished) {
                payloads.add(payload);
                readBytes += payload.length;
                if (unsent++ == 0) {
                    firstUnsentAt = System.nanoTime();
                    gateways.schedule(this);
                }
                if (!hasRoom()) {
                    isSourceFast = System.nanoTime() - demandedAt < Gateways.BATCH_DELAY_NS;
                    gateways.schedule(this);
                }
            }
            return hasRoom() && !isFinished;
        } finally {
            gateways.lock.unlock();
        }
    }

    // -- the gateway ---------------------------------------------------------------------------------------------------------

    @Override
    void onConnected() {
        expiresAt = System.nanoTime() + Long.MAX_VALUE / 2; // the gateway enforces the timeout
        connection++;
        hasBegun = hasSentEnd = hasReceivedDemand = false;
        demand = consumedChunks = 0;
        next = payloads.first();
        unsent = payloads.size();
        sentBytes = untilBytes = readBytes = 0;
        for (long index = next; index < payloads.end(); index++) {
            byte[] payload = payloads.get(index);
            readBytes += payload == null ? 0 : payload.length;
        }
    }

    @Override
    void onDisconnected() {
        expiresAt = System.nanoTime() + reconnectTimeoutNanos;
        if (hasReduction && !isFinished) {
            end(new PalmException.FateUnknown("the gateway was lost along with the reduction's partial results: submit the job again", false));
        }
    }

    @Override
    Writer nextMessage() {
        Writer up = new Writer().number(1, number);
        int empty = up.size();
        if (isCancelled) {
            boolean needsCancel = hasBegun;
            hasBegun = false;
            return needsCancel ? up.number(6, 1) : null;
        }
        if (!hasBegun) {
            hasBegun = true;
            up.message(2, encodeBegin());
        }
        boolean isBatching = isSourceFast && unsent > 0 && hasRoom() && !sourceEnded;
        if (isBatching && System.nanoTime() - firstUnsentAt >= Gateways.BATCH_DELAY_NS) {
            isSourceFast = isBatching = false;
        } else if (isBatching) {
            gateways.scheduleLater(this);
        }
        while (!isBatching && demand > 0 && sentBytes < untilBytes && unsent > 0 && up.size() < MAX_BATCH_BYTES) {
            byte[] payload = payloads.get(next++);
            if (payload == null) {
                continue; // the message has already ended, with an unknown outcome
            }
            unsent--;
            demand--;
            sentBytes += payload.length;
            up.bytes(3, payload);
            if (hasReduction) {
                payloads.remove(next - 1);
                messagesInReduction++;
            }
        }
        sentEnd = Math.max(sentEnd, next);
        if (sentBytes >= untilBytes) {
            up.number(7, demand);
            demand = 0;
        }
        if (sourceEnded && unsent == 0 && hasReceivedDemand && !hasSentEnd) {
            hasSentEnd = true;
            up.number(4, 1);
        }
        up.number(5, consumedChunks);
        consumedChunks = 0;
        return up.size() == empty ? null : up;
    }

    private Writer encodeBegin() {
        Writer fields = new Writer().fields(begin);
        for (long index = payloads.first(); index < sentEnd; index++) {
            if (payloads.get(index) != null) {
                fields.entry(9, index);
            }
        }
        return fields.number(10, sentEnd);
    }

    @Override
    void onMessage(Down down) {
        hasReduction |= down.hasReduction;
        if (down.indexes.length > 0) {
            List<Result> results = new ArrayList<>(down.indexes.length);
            int succeeded = 0;
            boolean areSingleResults = !hasReduction && down.outcomes.length == 0;
            for (int i = 0; i < down.indexes.length; i++) {
                long index = down.indexes[i];
                if (areSingleResults) {
                    if (markEnded(index)) {
                        results.add(new Result(index, down.payloads.get(i), null));
                        succeeded++;
                    }
                } else if (hasReduction || markEnded(index)) {
                    List<Result> messageResults = down.results(i);
                    results.addAll(messageResults);
                    int ended = count(messageResults.isEmpty() ? null : messageResults.get(0).error());
                    succeeded += hasReduction ? 0 : ended;
                    messagesInReduction -= hasReduction ? 1 - ended : 0;
                }
            }
            chunks.add(new Chunk(results, succeeded, connection));
            resultsAvailable.signal();
        }
        if (down.demand > 0) {
            demand += down.demand;
            untilBytes = down.untilBytes == 0 ? Long.MAX_VALUE : down.untilBytes;
            hasReceivedDemand = true;
            demandedAt = System.nanoTime();
            roomAvailable.signal();
            gateways.schedule(this);
        }
        if (down.isFinished) {
            end(down.error);
        }
    }

    /** Marks a message as ended. Returns false if it had already ended. */
    private boolean markEnded(long index) {
        byte[] payload = payloads.remove(index);
        if (payload != null && index >= next) { // it was only sent to an earlier gateway
            unsent--;
            readBytes -= payload.length;
            roomAvailable.signal();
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
        isFinished = true;
        failure = failure == null ? error : failure;
        if (error == null && !isCancelled) {
            delivered += messagesInReduction;
        } else {
            failed += messagesInReduction;
        }
        messagesInReduction = 0;
        failed += payloads.size();
        payloads.clear();
        unsent = 0;
        resultsAvailable.signalAll();
        roomAvailable.signalAll();
        if (Thread.currentThread() != reader) {
            reader.interrupt();
        }
    }
}
