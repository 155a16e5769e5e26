package io.palm;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Optional;

/**
 * The key-value store that all instances of a server share. Get it from {@link Palm#store()}. Operations block.
 *
 * <p>A write with a {@code ttl} deletes the key after that time. A null {@code ttl} keeps the key forever.
 */
public final class PalmStore {
    private final String session;
    private final long sessionTtlMillis;

    PalmStore(String session, long sessionTtlMillis) {
        this.session = session;
        this.sessionTtlMillis = sessionTtlMillis;
    }

    /** Returns a view of the store that contains only the keys of one session. */
    public PalmStore session(String name) {
        return session(name, null);
    }

    /** Like {@link #session(String)}, but the session expires {@code ttl} after the last write through a view with a ttl. */
    public PalmStore session(String name, Duration ttl) {
        return new PalmStore(name, millis(ttl));
    }

    /** Returns a key's value, or an empty {@code Optional} if the key does not exist. */
    public Optional<byte[]> get(String key) {
        return request(Request.GET, key).send().values().stream().findFirst();
    }

    /** Stores a value, replacing any previous value and its ttl. */
    public void put(String key, byte[] value) {
        put(key, value, null);
    }

    public void put(String key, byte[] value, Duration ttl) {
        if (key.isEmpty()) { // the instance would generate a key
            throw new PalmException.StoreRefused("a key must be 1 to 512 bytes of text, but this one is empty", true);
        }
        request(Request.SET, key).value(value).ttl(millis(ttl)).send();
    }

    /** Stores a value only if the key does not exist, and returns whether it did so. */
    public boolean putIfAbsent(String key, byte[] value) {
        return compareAndSet(key, null, value, null);
    }

    public boolean putIfAbsent(String key, byte[] value, Duration ttl) {
        return compareAndSet(key, null, value, ttl);
    }

    /**
     * Stores a value only if the key's value equals {@code expected}, and returns whether it did so. Pass null to
     * require that the key does not exist.
     */
    public boolean compareAndSet(String key, byte[] expected, byte[] value) {
        return compareAndSet(key, expected, value, null);
    }

    public boolean compareAndSet(String key, byte[] expected, byte[] value, Duration ttl) {
        return request(Request.COMPARE_AND_SET, key).expected(expected).value(value).ttl(millis(ttl)).send().count() > 0;
    }

    /**
     * Atomically adds 1 to a counter, which starts at 0, and returns its new value. The increment is applied once even
     * if the current message runs twice, provided that it is made on the function's own thread.
     */
    public long increment(String key) {
        return increment(key, 1, null);
    }

    public long increment(String key, long amount) {
        return increment(key, amount, null);
    }

    /** Adds {@code amount} to a counter. {@code ttl} applies only if this creates the counter. */
    public long increment(String key, long amount, Duration ttl) {
        byte[] decimal = Long.toString(amount).getBytes(StandardCharsets.UTF_8);
        Worker.current().progress.flush(); // a checkpoint that was set earlier must not include this increment
        return Long.parseLong(text(request(Request.INCREMENT, key).value(decimal).ttl(millis(ttl)).send().values().get(0)));
    }

    /** Like {@link #put(String, byte[])}, with the value first. */
    public void set(byte[] value, String key) {
        request(Request.SET, key).value(value).send();
    }

    /** Stores a value under a generated key, and returns the key. */
    public String set(byte[] value) {
        return text(request(Request.SET, "").value(value).send().values().get(0));
    }

    /** Appends to a key's value, and returns the new length. */
    public long append(byte[] value, String key) {
        return request(Request.APPEND, key).value(value).send().count();
    }

    /** Deletes a key, and returns whether it existed. */
    public boolean delete(String key) {
        return request(Request.DELETE, key).send().count() > 0;
    }

    /** Returns the keys that start with {@code prefix}, in sorted order. */
    public List<String> list(String prefix) {
        return request(Request.LIST, prefix).send().values().stream().map(PalmStore::text).toList();
    }

    /** Returns the store's current version, from which a watch can start. */
    public Version now() {
        return request(Request.NOW, "").send().version();
    }

    /** Watches for future changes to keys that start with {@code prefix}. Each change is delivered once, in order. */
    public Watch watch(String prefix) {
        return watch(prefix, now(), Duration.ZERO);
    }

    /**
     * Watches for changes after a version. The watch throws {@link PalmException.WaitTimeout} if there is no change
     * within {@code timeout}, and remains usable afterwards. A zero timeout waits forever.
     */
    public Watch watch(String prefix, Version after, Duration timeout) {
        return new Watch(this, prefix, after, timeout);
    }

    /** Atomically deletes all keys of a session, and returns their number. */
    public long drop() {
        return request(Request.DROP, "").send().count();
    }

    Request request(int operation, String key) {
        return new Request(operation, key).session(session, sessionTtlMillis);
    }

    /** Converts a ttl for the protocol, in which 0 means none. */
    private static long millis(Duration ttl) {
        if (ttl != null && (ttl.isZero() || ttl.isNegative())) {
            throw new IllegalArgumentException("ttl is " + ttl + "; it must be positive, or null for no expiry");
        }
        return ttl == null ? 0 : ttl.plusNanos(999_999).toMillis();
    }

    private static String text(byte[] value) {
        return new String(value, StandardCharsets.UTF_8);
    }
}
