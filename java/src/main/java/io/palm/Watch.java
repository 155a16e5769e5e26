package io.palm;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Iterator;

/** An endless stream of changes to a {@link PalmStore}: {@code for (Change change : store.watch("guest/"))}. */
public final class Watch implements Iterator<Change>, Iterable<Change> {
    private final PalmStore store;
    private final String prefix;
    private final Duration timeout;
    private final Deque<Change> buffered = new ArrayDeque<>();
    /** The versions of the last change returned to the caller and of the last one fetched. */
    private Version lastReturned;
    private Version lastFetched;

    Watch(PalmStore store, String prefix, Version after, Duration timeout) {
        this.store = store;
        this.prefix = prefix;
        this.timeout = timeout;
        lastReturned = lastFetched = after;
    }

    /** Returns the version up to which all changes have been returned. Another watch can resume from it. */
    public Version version() {
        return buffered.isEmpty() ? lastFetched : lastReturned;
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
        while (buffered.isEmpty()) {
            if (!timeout.isZero() && System.nanoTime() - began >= timeout.toNanos()) {
                throw new PalmException.WaitTimeout("no key with the prefix '" + prefix + "' changed within " + timeout.toMillis() + " ms", true);
            }
            Answer answer = store.request(Request.CHANGES, prefix).after(lastFetched).send();
            lastReturned = lastFetched;
            lastFetched = answer.version();
            buffered.addAll(answer.changes());
        }
        Change change = buffered.remove();
        lastReturned = change.version();
        return change;
    }
}
