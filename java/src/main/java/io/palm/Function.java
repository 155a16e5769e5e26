package io.palm;

import io.palm.Signature.BadPayload;
import io.palm.Wire.Writer;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;

/** One function of a server. Decodes its arguments, calls it, and encodes its results. */
final class Function {
    private static final byte[] NOTHING = {};
    /** The kind of failure that blames the payload instead of the function. See protos/worker.proto. */
    private static final String BAD_PAYLOAD = "palm.BadPayload";
    static final int RESULT = 0;
    static final int FAILED = 1;
    static final int NONE = 2;
    static final int SEVERAL = 3;
    static final int EXPIRED = 4;

    final PalmFunction options;
    final String name;
    private final Object server;
    private final Method method;
    private final Signature signature;

    Function(Object server, PalmServer said, Method method, PalmFunction options) {
        this.server = server;
        this.method = method;
        this.options = options;
        name = options.name().isEmpty() ? method.getName() : options.name();
        signature = new Signature(said, name, method, options.batch() > 0);
        method.setAccessible(true); // the class may not be public
    }

    /** Calls the function once, and writes an outcome for each payload. */
    void call(List<byte[]> payloads, boolean areJoined, Writer ended) {
        if (options.batch() == 0) {
            try {
                result(ended, invoke(signature.arguments(payloads.get(0), areJoined)));
            } catch (ReflectiveOperationException | RuntimeException error) {
                failure(ended, error instanceof InvocationTargetException ? error.getCause() : error);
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
            Message.CURRENT.get().retainMessages(i -> rejected[i] == null);
        }
        Iterator<?> results = batch.isEmpty() ? null : invokeBatch(batch).iterator();
        for (BadPayload error : rejected) {
            each(ended, error == null ? results.next() : error);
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
            return Collections.nCopies(size, error instanceof InvocationTargetException ? error.getCause() : error);
        }
    }

    /** Writes the outcome of one message in a batch. */
    private void each(Writer ended, Object result) {
        try {
            if (result instanceof Throwable error) {
                failure(ended, error);
            } else {
                result(ended, result);
            }
        } catch (RuntimeException error) {
            failure(ended, error);
        }
    }

    private void result(Writer ended, Object returned) {
        Object result = returned instanceof Optional<?> optional ? optional.orElse(null) : returned;
        if (result == null) {
            outcome(ended, NONE, NOTHING);
        } else if (result instanceof Output) {
            several(ended, List.of(result).iterator());
        } else if (result instanceof Iterable<?> many && !signature.returnsOneValue) {
            several(ended, many.iterator());
        } else if (result instanceof Iterator<?> many) {
            several(ended, many);
        } else if (result instanceof Stream<?> many) {
            try (many) {
                several(ended, many.iterator());
            }
        } else {
            outcome(ended, RESULT, PayloadType.encode(result));
        }
    }

    private static void several(Writer ended, Iterator<?> all) {
        Writer results = new Writer();
        boolean named = false;
        while (all.hasNext()) {
            Object one = all.next();
            if (one instanceof Output output) {
                results.bytes(1, output.result()).bytes(2, output.branch().getBytes(StandardCharsets.UTF_8));
                named = true;
            } else if (one == null || named) {
                throw new IllegalArgumentException("a function returned " + (named ? "a result without a branch after an Output" : "null among several results"));
            } else {
                results.bytes(1, PayloadType.encode(one));
            }
        }
        outcome(ended, SEVERAL, Arrays.copyOf(results.data(), results.size()));
    }

    private void failure(Writer ended, Throwable error) {
        StringWriter trace = new StringWriter();
        error.printStackTrace(new PrintWriter(trace));
        boolean may = !(error instanceof BadPayload)
            && options.retries() > 0 && Arrays.stream(options.retryOn()).anyMatch(kind -> kind.isInstance(error));
        Writer failure = new Writer()
            .text(1, error instanceof BadPayload ? BAD_PAYLOAD : error.getClass().getName())
            .text(2, error.getMessage() == null ? "" : error.getMessage())
            .text(3, trace.toString())
            .number(4, may ? 1 : 0);
        outcome(ended, FAILED, Arrays.copyOf(failure.data(), failure.size()));
    }

    static void outcome(Writer ended, int kind, byte[] payload) {
        ended.bytes(1, payload).entry(2, kind);
    }
}
