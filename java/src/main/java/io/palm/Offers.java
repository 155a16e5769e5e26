package io.palm;

import io.palm.Wire.Writer;
import java.util.Collection;
import java.util.List;
import java.util.Locale;

/** Describes a server and its functions to the instance. See Offers in protos/worker.proto. */
final class Offers {
    private static final int PROTOCOL_VERSION = 1;

    private Offers() {}

    static Writer encode(ServerClass server, Collection<Function> functions) {
        PalmServer options = server.options;
        Writer offers = new Writer().number(1, PROTOCOL_VERSION).text(3, server.name);
        if (options != null) {
            offers
                .text(2, options.kind().pythonClass)
                .text(5, options.partial().name().toLowerCase(Locale.ROOT))
                .number(6, (long) (options.partDeadline() * 1e6))
                .text(7, options.join().name().toLowerCase(Locale.ROOT))
                .flag(8, options.consume())
                .number(9, options.every())
                .number(11, options.maxPayloadBytes());
        }
        for (Function function : functions) {
            offers.message(4, encode(function));
            if (function.options.outputs().length > 0) {
                offers.message(10, new Writer().text(1, function.name).fields(texts(2, function.options.outputs())));
            }
        }
        return offers;
    }

    private static Writer encode(Function function) {
        PalmFunction options = function.options;
        Writer encoded = new Writer()
            .text(1, function.name)
            .number(2, options.retries())
            .number(3, (long) (options.backoff() * 1e6))
            .number(4, (long) (options.timeout() * 1e6))
            .flag(5, options.atMostOnce())
            .number(6, options.threads() > 0 ? options.threads() : options.concurrency())
            .number(7, options.batch())
            .flag(9, options.threads() > 0)
            .flag(10, function.mayReturnNothing)
            .number(11, (long) (options.maxBackoff() * 1e6))
            .text(12, options.rate());
        for (boolean cancellable : options.cancellable()) {
            encoded.entry(13, cancellable ? 1 : 0);
        }
        return List.of(options.callers()).contains(PalmFunction.ALL) ? encoded : encoded.message(8, texts(1, options.callers()));
    }

    private static Writer texts(int field, String[] texts) {
        Writer encoded = new Writer();
        for (String text : texts) {
            encoded.text(field, text);
        }
        return encoded;
    }
}
