package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.io.BufferedInputStream;
import java.io.DataInputStream;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.Channels;
import java.nio.channels.SocketChannel;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicLong;

/** The socket between this process and the PALM instance that started it. Any thread may send. */
final class InstanceConnection {
    /** The kinds of message that can be sent. See FromWorker in protos/worker.proto. */
    static final int OFFERS = 1;
    static final int READY = 2;
    static final int OUTCOMES_READY = 3; // Ring in the protocol
    static final int FAILED = 4;
    static final int REQUEST = 6; // Ask in the protocol
    static final int LOGGED = 7;
    static final int YIELDED = 8;
    static final int PROGRESS = 10;
    static final int FINISHED = 9;

    private final SocketChannel channel;
    private final DataInputStream input;
    private final Runnable onLost;
    private final Map<Long, CompletableFuture<Answer>> pending = new ConcurrentHashMap<>();
    private final AtomicLong lastRequest = new AtomicLong();

    /** Wraps a connected channel. {@code onLost} is called if sending fails, and must not return. */
    InstanceConnection(SocketChannel channel, Runnable onLost) {
        this.channel = channel;
        this.onLost = onLost;
        input = new DataInputStream(new BufferedInputStream(Channels.newInputStream(channel)));
    }

    /** Waits for the next message. Throws an IOException if the instance has exited. */
    Reader receive() throws IOException {
        byte[] frame = new byte[input.readInt()];
        input.readFully(frame);
        return new Reader(frame, 0, frame.length);
    }

    synchronized void send(int kind, Writer message) {
        Writer frame = new Writer().frame().message(kind, message).framed();
        ByteBuffer buffer = ByteBuffer.wrap(frame.data(), 0, frame.size());
        boolean wasInterrupted = Thread.interrupted(); // writing from an interrupted thread would close the channel
        try {
            while (buffer.hasRemaining()) {
                channel.write(buffer);
            }
        } catch (IOException lost) {
            onLost.run();
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Runs an action that interrupts a thread, at a moment when no thread is sending. */
    synchronized void betweenSends(Runnable interrupt) {
        interrupt.run();
    }

    /** Sends a request and waits for its answer. An interrupt ends the wait only if the current call is cancelled. */
    Answer request(Writer fields) {
        long number = lastRequest.incrementAndGet();
        CompletableFuture<Answer> answer = new CompletableFuture<>();
        pending.put(number, answer);
        send(REQUEST, fields.number(1, number));
        try {
            return answer.get();
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
            Work work = Work.CURRENT.get();
            if (work != null && work.isCancelled) {
                throw new PalmException.JobCancelled("the call was interrupted, because its result is no longer needed", false);
            }
            return answer.join();
        } catch (ExecutionException failed) {
            throw (Error) failed.getCause();
        }
    }

    void onAnswer(Answer answer) {
        pending.remove(answer.number()).complete(answer);
    }

    /** Makes all waiting requests throw the error. */
    void failRequests(Error error) {
        pending.values().forEach(answer -> answer.completeExceptionally(error));
    }
}
