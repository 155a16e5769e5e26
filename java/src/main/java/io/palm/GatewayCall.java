package io.palm;

import io.palm.Wire.Writer;
import java.util.concurrent.TimeUnit;

/** A single message, which is sent again after a gateway failover unless it is live. Subclasses deliver its results. */
abstract class GatewayCall extends Gateways.Exchange {
    private final Writer begin;
    private final byte[] payload;
    private final long timeoutNanos;
    private boolean hasBegun;
    private boolean wasSent;
    /** The number of a live stream's batches that have been consumed since the last report to the gateway. */
    private int taken;
    volatile boolean isCancelled;

    GatewayCall(Writer begin, byte[] payload, Options options) {
        PalmClient.checkSize(payload);
        this.begin = begin.flag(2, true);
        this.payload = payload;
        // Let the gateway's timeout fire first, because its error is more informative.
        timeoutNanos = (options.timeout.isZero() ? TimeUnit.SECONDS.toNanos(60) : options.timeout.toNanos()) + TimeUnit.SECONDS.toNanos(1);
        restartTimeout();
    }

    final void restartTimeout() {
        expiresAt = System.nanoTime() + timeoutNanos;
    }

    final void cancel(Gateways gateways) {
        isCancelled = true;
        gateways.remove(this);
    }

    /** Lets the gateway send more results of a live stream. The caller must hold the lock. */
    final void acknowledge(Gateways gateways) {
        taken++;
        gateways.schedule(this);
    }

    @Override
    void onConnected() {
        hasBegun = false;
    }

    @Override
    void onDisconnected() {
        // The timeout keeps running, with or without a gateway.
    }

    @Override
    final Writer nextMessage() {
        Writer up = new Writer().number(1, number);
        if (isCancelled) {
            boolean needsCancel = hasBegun;
            hasBegun = false;
            return needsCancel ? up.flag(6, true) : null;
        } else if (hasBegun) {
            int count = taken;
            taken = 0;
            return count > 0 ? up.number(5, count) : null;
        }
        Writer fields = new Writer().fields(begin);
        if (wasSent) {
            fields.entry(9, 0); // the message may already have run
        }
        hasBegun = wasSent = true;
        return up.message(2, fields).bytes(3, payload);
    }
}
