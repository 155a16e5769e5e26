package io.palm;

import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Sets the name, kind and options of a server class. Every element is optional. A class without this annotation uses
 * that of its nearest superclass, or else of an interface.
 */
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.TYPE)
public @interface PalmServer {
    /** The server's name in routes. Defaults to the class name in lower case. {@code palm run --name} overrides it. */
    String name() default "";

    /** The kind of server, which determines how messages are distributed. */
    Kind kind() default Kind.REGISTERED;

    /** For {@link Kind#SCATTER_GATHER}: what happens to a message when one of its parts fails. */
    Partial partial() default Partial.FAIL;

    /**
     * For {@link Kind#SCATTER_GATHER}: seconds after {@code scatter} at which unfinished parts fail, or 0 for no limit.
     */
    double partDeadline() default 0;

    /** For {@link Kind#REDUCE}: emit results after this many messages, or with 0 only at the end of the job. */
    int every() default 0;

    /** For {@link Kind#SINK}: how the results of several branches are joined. */
    Join join() default Join.ARRIVAL;

    /** For {@link Kind#SINK}: whether messages end here, with the functions' results discarded. */
    boolean consume() default false;

    /** The maximum size of a result in bytes, or 0 for the default of 32 MiB. */
    int maxPayloadBytes() default 0;

    /** The kinds of servers. */
    enum Kind {
        /** Clients load-balance messages across all instances. */
        REGISTERED("RegisteredServer"),
        /** A leader dispatches messages to the other instances. */
        BUTTERFLY("ButterflyServer"),
        /**
         * The leader splits each message with the function {@code scatter}, and the parts run in parallel. The function
         * {@code gather} combines their results. It takes a {@code List<byte[]>}, with null for a part without a
         * result.
         */
        SCATTER_GATHER("ScatterGatherServer"),
        /**
         * Functions combine two payloads into one, and must be associative. A job's messages are reduced to one result,
         * or to one per key if the class has a function {@code key}.
         */
        REDUCE("ReduceServer"),
        /** The route splits into branches after this server. */
        SOURCE("SourceServer"),
        /** Branches of the route join at this server. */
        SINK("SinkServer");

        final String pythonClass;

        Kind(String pythonClass) {
            this.pythonClass = pythonClass;
        }
    }

    /** What happens to a message when one of its parts fails. */
    enum Partial {
        /** The whole message fails. */
        FAIL,
        /** {@code gather} receives only the results of the other parts. */
        SKIP,
        /** {@code gather} receives a {@code List<Part>}, which includes the failures. */
        SHOW
    }

    /** How the results of several branches are joined. */
    enum Join {
        /** One call per result, in order of arrival. */
        ARRIVAL,
        /** One call at a time, in the order in which the client sent the messages. */
        ORDER,
        /** One call per message, with a {@code List<byte[]>} of all its parts. */
        ZIP
    }
}
