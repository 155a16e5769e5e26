package io.palm;

import io.palm.Wire.Writer;
import java.io.IOException;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteOrder;
import java.nio.MappedByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.Arrays;
import java.util.concurrent.locks.LockSupport;

/**
 * Shared memory in which this process claims calls and writes their outcomes. The instance can read it even while this
 * process is busy or dead. See protos/worker.proto.
 */
final class SharedCalls {
    private static final VarHandle NUMBER = MethodHandles.byteBufferViewVarHandle(long[].class, ByteOrder.nativeOrder());
    private static final int ALLOWED = 0;
    private static final int STARTED = 8;
    private static final int WRITTEN = 16;
    private static final int OUTCOMES = 24;
    /** The polling interval while the instance is taking back calls that have not started. */
    private static final long POLL_INTERVAL_NS = 50_000;

    private final MappedByteBuffer memory;
    private long started;
    /** The offset of the next outcome. */
    private int offset;

    private SharedCalls(MappedByteBuffer memory) {
        this.memory = memory;
    }

    /** Maps the memory, or returns null if this process cannot access it. */
    static SharedCalls of(String path) {
        byte[] name = path.getBytes(StandardCharsets.UTF_8);
        byte[] storedName = new byte[name.length];
        try (FileChannel file = FileChannel.open(Path.of(path), StandardOpenOption.READ, StandardOpenOption.WRITE)) {
            MappedByteBuffer memory = file.map(FileChannel.MapMode.READ_WRITE, 0, file.size());
            memory.get(OUTCOMES, storedName);
            return Arrays.equals(name, storedName) ? new SharedCalls(memory) : null;
        } catch (IOException | RuntimeException unavailable) {
            return null;
        }
    }

    /** Resets the counters for a new batch of work. */
    void reset() {
        started = 0;
        offset = OUTCOMES;
    }

    /** Claims the next call. Returns false if there is none. */
    boolean claimCall() {
        if (started >= allowed()) {
            return false;
        }
        NUMBER.setVolatile(memory, STARTED, ++started);
        return started <= allowed();
    }

    private long allowed() {
        while (true) {
            long allowed = (long) NUMBER.getVolatile(memory, ALLOWED);
            if (allowed >= 0) {
                return allowed;
            }
            LockSupport.parkNanos(POLL_INTERVAL_NS);
        }
    }

    /** Stores a call's outcome. Returns false if the memory is full, and then also for all later calls. */
    boolean writeOutcome(Writer frame) {
        int size = frame.size() - Writer.LENGTH;
        if (size > memory.capacity() - offset) {
            offset = memory.capacity();
            return false;
        }
        memory.put(offset, frame.data(), Writer.LENGTH, size);
        offset += size;
        NUMBER.setVolatile(memory, WRITTEN, (long) offset - OUTCOMES);
        return true;
    }
}
