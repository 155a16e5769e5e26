package io.palm;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Iterator;

/** An endless stream of changes to a {@link PalmStore}: {@code for (Change change : store.watch("guest/"))}. */
public final class Watch implements Iterator<Change>, Iterable<Change> {
    private static final byte[] NOTHING = {};

    private final String session;
    private final String prefix;
    private final Duration timeout;
    private final Deque<Change> ready = new ArrayDeque<>();
    /** The versions of the last change returned to the caller and of the last one fetched. */
    private Version handed;
    private Version read;

    Watch(String session, String prefix, Version after, Duration timeout) {
        this.session = session;
        this.prefix = prefix;
        this.timeout = timeout;
        handed = read = after;
    }

    /** Returns the version up to which all changes have been returned. Another watch can resume from it. */
    public Version version() {
        return ready.isEmpty() ? read : handed;
    }

    @Override
    public Iterator<Change> iterator() {
        return this;
    }

    @Override
    public boolean hasNext() {
        return true;
    }

    /**
     * Waits for the next change. If changes were missed, throws a {@link PalmException} whose message starts with
     * "WatchGap" instead of skipping them.
     */
    @Override
    public Change next() {
        long began = System.nanoTime();
        while (ready.isEmpty()) {
            if (!timeout.isZero() && System.nanoTime() - began >= timeout.toNanos()) {
                throw new PalmException.WaitTimeout("no change of keys with '" + prefix + "' within " + timeout.toMillis() + " ms", true);
            }
            Answer answer = Palm.ask(Palm.CHANGES, prefix, NOTHING, session, Duration.ZERO, read);
            handed = read;
            read = answer.version();
            ready.addAll(answer.changes());
        }
        Change change = ready.remove();
        handed = change.version();
        return change;
    }
}
