package io.palm;

import io.palm.Wire.Writer;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.locks.Condition;

/** A call whose results arrive while its function is still running. */
final class StreamingCall extends GatewayCall {
    private final Gateways gateways;
    private final Condition changed;
    /** All results of an ordinary stream. They are kept because another gateway would send them again, from the first one. */
    private final List<byte[]> results = new ArrayList<>();
    /** The unread results of a live stream, in the batches that the gateway sent. The gateway limits their size. */
    private final Queue<Queue<byte[]>> liveBatches = new ArrayDeque<>();
    private int receivedOnConnection;
    private int consumed;
    private boolean isFinished;
    private PalmException failure;

    StreamingCall(Gateways gateways, Writer begin, byte[] payload, Options options) {
        super(begin.flag(12, true).flag(14, true), payload, options);
        this.gateways = gateways;
        changed = gateways.lock.newCondition();
    }

    /** Waits for the next result. Returns null after the last one, or throws the call's error. */
    byte[] next() {
        gateways.lock.lock();
        try {
            while (consumed == results.size() && liveBatches.isEmpty() && !isFinished) {
                changed.await();
            }
            if (consumed < results.size()) {
                return results.get(consumed++);
            } else if (!liveBatches.isEmpty()) {
                return nextLiveResult();
            } else if (failure != null) {
                throw (PalmException) failure.fillInStackTrace(); // it was created on the reader thread
            }
            return null;
        } catch (InterruptedException interrupted) {
            close();
            Thread.currentThread().interrupt();
            throw new PalmException.JobCancelled("the thread that was reading the results was interrupted", false);
        } finally {
            gateways.lock.unlock();
        }
    }

    private byte[] nextLiveResult() {
        Queue<byte[]> batch = liveBatches.element();
        byte[] result = batch.remove();
        if (batch.isEmpty()) {
            liveBatches.remove();
            if (!isFinished) {
                acknowledge(gateways);
            }
        }
        return result;
    }

    /** Cancels the call if it is unfinished, and drops the unread results of a live stream. */
    void close() {
        gateways.lock.lock();
        try {
            liveBatches.clear();
            if (!isFinished) {
                cancel(gateways);
                fail(null);
            }
        } finally {
            gateways.lock.unlock();
        }
    }

    @Override
    void onConnected() {
        super.onConnected();
        receivedOnConnection = 0;
    }

    @Override
    void onMessage(Down down) {
        isLive |= down.isLive;
        if (isLive) {
            onLiveMessage(down);
        } else {
            onRepeatableMessage(down);
        }
        changed.signalAll();
    }

    private void onLiveMessage(Down down) {
        if (!down.payloads.isEmpty()) {
            liveBatches.add(new ArrayDeque<>(down.payloads));
        }
        if (down.isFinished) {
            fail(down.error);
        }
    }

    private void onRepeatableMessage(Down down) {
        restartTimeout();
        boolean differs = false;
        for (byte[] result : down.payloads) {
            if (receivedOnConnection == results.size() && !differs) {
                results.add(result);
            }
            differs = differs || !Arrays.equals(result, results.get(receivedOnConnection++));
        }
        if (differs || down.isFinished && down.error == null && receivedOnConnection < results.size()) {
            cancel(gateways);
            fail(new PalmException.MessageFailed(
                "the function ran again and its results differ from the " + results.size() + " already received: discard those and call it again", false));
        } else if (down.isFinished) {
            fail(down.error);
        }
    }

    /** Ends the call. {@code error} is null if it finished normally or was closed. */
    @Override
    void fail(PalmException error) {
        isFinished = true;
        failure = error;
        changed.signalAll();
    }
}
