package io.palm;

/** Optional lifecycle hooks for a server class. For a shutdown hook, implement {@link AutoCloseable}. */
public interface Lifecycle {
    /** Called in each process before it accepts messages. An exception prevents the server from starting. */
    default void onStart() throws Exception {}

    /**
     * Called in one process of an instance when it becomes its server's leader. Terms only increase. Use this to
     * initialize the store.
     */
    @PalmFunction(name = "on_term")
    default void onTerm(long term) throws Exception {}
}
