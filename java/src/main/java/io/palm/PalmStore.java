package io.palm;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Optional;

/** The key-value store that all instances of a server share. Get it from {@link Palm#store()}. Operations block. */
public final class PalmStore {
    private static final byte[] NOTHING = {};

    private final String session;

    PalmStore(String session) {
        this.session = session;
    }

    /** Returns a view of the store with the separate keys of one session. */
    public PalmStore session(String name) {
        return new PalmStore(name);
    }

    public Optional<byte[]> get(String key) {
        return Palm.ask(Palm.GET, key, NOTHING, session).values().stream().findFirst();
    }

    /** Stores a value, replacing any previous one. */
    public void put(String key, byte[] value) {
        set(value, key);
    }

    public void set(byte[] value, String key) {
        Palm.ask(Palm.SET, key, value, session);
    }

    /** Stores a value under a generated key, and returns the key. */
    public String set(byte[] value) {
        return text(Palm.ask(Palm.SET, "", value, session).values().get(0));
    }

    /** Appends to a key's value, and returns the new length. */
    public long append(byte[] value, String key) {
        return Palm.ask(Palm.APPEND, key, value, session).count();
    }

    /** Deletes a key, and returns whether it existed. */
    public boolean delete(String key) {
        return Palm.ask(Palm.DELETE, key, NOTHING, session).count() > 0;
    }

    /** Returns the keys that start with {@code prefix}, in sorted order. */
    public List<String> list(String prefix) {
        return Palm.ask(Palm.LIST, prefix, NOTHING, session).values().stream().map(PalmStore::text).toList();
    }

    /** Returns the store's current version, from which a watch can start. */
    public Version now() {
        return Palm.ask(Palm.NOW, "", NOTHING, session).version();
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
        return new Watch(session, prefix, after, timeout);
    }

    /** Atomically deletes all keys of a session, and returns their number. */
    public long drop() {
        return Palm.ask(Palm.DROP, "", NOTHING, session).count();
    }

    private static String text(byte[] value) {
        return new String(value, StandardCharsets.UTF_8);
    }
}
