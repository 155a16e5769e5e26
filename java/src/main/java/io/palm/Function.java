package io.palm;

import io.palm.Signature.BadPayload;
import io.palm.Wire.Writer;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.stream.Stream;

/** One function of a server. Decodes its arguments, calls it, and encodes its results. */
final class Function {
    private static final byte[] NOTHING = {};
    static final int RESULT = 0;
    static final int FAILED = 1;
    static final int NONE = 2;
    static final int SEVERAL = 3;
    static final int EXPIRED = 4;

    final PalmFunction options;
    final String name;
    final boolean mayReturnNothing;
    private final Object server;
    private final Method method;
    private final Signature signature;

    /** {@code declared} is the annotated method, and {@code method} calls it on the server. They differ if the server is a proxy. */
    Function(Object server, Method method, PalmServer serverOptions, Method declared, Types types) {
        options = declared.getAnnotation(PalmFunction.class);
        if (options.threads() < 0 || options.threads() > 0 && options.concurrency() > 1) {
            throw new IllegalArgumentException(
                "it has threads = " + options.threads() + " and concurrency = " + options.concurrency() + ": set only one of them, to a positive number");
        }
        this.server = server;
        this.method = method;
        name = options.name().isEmpty() ? method.getName() : options.name();
        signature = new Signature(serverOptions, name, declared, types, options.batch() > 0);
        mayReturnNothing = signature.mayReturnNothing;
        method.setAccessible(true); // the class may not be public
    }

    /** Calls the function once, and writes an outcome for each payload. */
    void call(List<byte[]> payloads, boolean areJoined, Writer outcomes) {
        if (options.batch() == 0) {
            try {
                writeResult(outcomes, invoke(signature.arguments(payloads.get(0), areJoined)));
            } catch (ReflectiveOperationException | RuntimeException | Error error) { // a lazy result can throw anything
                writeFailure(outcomes, error instanceof InvocationTargetException ? error.getCause() : error);
            }
            return;
        }
        // A payload of the wrong type fails alone, and the function gets the others.
        List<Object> batch = new ArrayList<>();
        BadPayload[] rejected = new BadPayload[payloads.size()];
        for (int i = 0; i < rejected.length; i++) {
            try {
                batch.add(signature.arguments(payloads.get(i), areJoined)[0]);
            } catch (BadPayload error) {
                rejected[i] = error;
            }
        }
        if (batch.size() < rejected.length) {
            Work.CURRENT.get().retainMessages(i -> rejected[i] == null);
        }
        Iterator<?> results = batch.isEmpty() ? null : invokeBatch(batch).iterator();
        for (BadPayload error : rejected) {
            writeBatchItem(outcomes, error == null ? results.next() : error);
        }
    }

    private Object invoke(Object[] arguments) throws ReflectiveOperationException {
        if (!signature.folds) {
            return method.invoke(server, arguments);
        }
        Object folded = arguments[0];
        for (int i = 1; i < arguments.length; i++) {
            folded = method.invoke(server, folded, arguments[i]);
        }
        return folded;
    }

    /** Returns a result or an exception for each item of the batch. */
    private List<?> invokeBatch(List<Object> batch) {
        int size = batch.size(); // the function may modify the list
        try {
            if (method.invoke(server, batch) instanceof List<?> results && results.size() == size) {
                return new ArrayList<>(results);
            }
            throw new IllegalStateException(name + " did not return a list with a result for each of " + size + " payloads");
        } catch (ReflectiveOperationException | RuntimeException error) {
            Throwable thrown = error instanceof InvocationTargetException ? error.getCause() : error;
            return Collections.nCopies(size, size > 1 ? new SharedError(thrown) : thrown);
        }
    }

    /** An exception that was thrown for a whole batch, and may concern only one of its messages. */
    private record SharedError(Throwable thrown) {}

    /** Writes the outcome of one message in a batch. */
    private void writeBatchItem(Writer outcomes, Object result) {
        try {
            if (result instanceof SharedError shared) {
                writeOutcome(outcomes, FAILED, Failure.encode(shared.thrown(), options, true));
            } else if (result instanceof Throwable error) {
                writeFailure(outcomes, error);
            } else {
                writeResult(outcomes, result);
            }
        } catch (RuntimeException | Error error) {
            writeFailure(outcomes, error);
        }
    }

    private void writeResult(Writer outcomes, Object returned) {
        Object result = returned instanceof Optional<?> optional ? optional.orElse(null) : returned;
        if (result == null) {
            writeOutcome(outcomes, NONE, NOTHING);
        } else if (result instanceof Output) {
            writeSeveral(outcomes, List.of(result)::forEach);
        } else if (result instanceof Iterable<?> many && signature.isSeveralResults(many)) {
            writeSeveral(outcomes, many::forEach);
        } else if (result instanceof Iterator<?> many) {
            writeSeveral(outcomes, many::forEachRemaining);
        } else if (result instanceof Stream<?> many) {
            try (many) {
                writeSeveral(outcomes, many::forEachOrdered); // its iterator would buffer the results of a flatMap
            }
        } else {
            writeOutcome(outcomes, RESULT, PayloadType.encode(result));
        }
    }

    private void writeSeveral(Writer outcomes, Consumer<Consumer<Object>> producer) {
        writeOutcome(outcomes, SEVERAL, ResultCollector.collect(producer, options.batch() == 0));
    }

    private void writeFailure(Writer outcomes, Throwable error) {
        writeOutcome(outcomes, FAILED, Failure.encode(error, options, false));
    }

    static void writeOutcome(Writer outcomes, int kind, byte[] payload) {
        outcomes.bytes(1, payload).entry(2, kind);
    }
}
