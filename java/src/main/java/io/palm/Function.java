package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.ParameterizedType;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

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
    private final Object server;
    private final Method method;
    /** Whether it is a reducer that takes two payloads. */
    private final boolean folds;
    private final boolean takesTerm;
    /** Whether it takes {@link Part} objects instead of plain results. */
    private final boolean showsParts;

    Function(Object server, PalmServer said, Method method, PalmFunction options) {
        this.server = server;
        this.method = method;
        this.options = options;
        name = options.name().isEmpty() ? method.getName() : options.name();
        PalmServer.Kind kind = said == null ? PalmServer.Kind.REGISTERED : said.kind();
        boolean gathers = kind == PalmServer.Kind.SCATTER_GATHER && name.equals("gather");
        boolean zips = kind == PalmServer.Kind.SINK && said.join() == PalmServer.Join.ZIP;
        takesTerm = name.equals("on_term");
        folds = kind == PalmServer.Kind.REDUCE && !name.equals("key") && !takesTerm;
        showsParts = gathers && said.partial() == PalmServer.Partial.SHOW;
        Class<?> one = takesTerm ? long.class : gathers || zips || options.batch() > 0 ? List.class : byte[].class;
        Class<?>[] takes = folds ? new Class<?>[] {one, one} : new Class<?>[] {one};
        if (!Arrays.equals(method.getParameterTypes(), takes) || showsParts && !takesParts()) {
            String wanted = showsParts ? "List<Part>" : one.getSimpleName() + (folds ? ", byte[]" : "");
            throw new IllegalArgumentException(method + " does not take (" + wanted + ")");
        }
        method.setAccessible(true); // the class may not be public
    }

    private boolean takesParts() {
        return method.getGenericParameterTypes()[0] instanceof ParameterizedType list
            && list.getActualTypeArguments()[0] == Part.class;
    }

    /** Calls the function once, and writes an outcome for each payload. */
    void call(List<byte[]> payloads, boolean areJoined, Writer ended) {
        try {
            if (options.batch() == 0) {
                result(ended, invoke(payloads.get(0), areJoined));
                return;
            }
            List<Object> all = new ArrayList<>();
            for (byte[] payload : payloads) {
                all.add(areJoined ? joined(payload) : payload);
            }
            if (!(method.invoke(server, all) instanceof List<?> results) || results.size() != payloads.size()) {
                throw new IllegalStateException(name + " did not return a list with a result for each of " + payloads.size() + " payloads");
            }
            for (Object one : results) {
                each(ended, one);
            }
        } catch (InvocationTargetException thrown) {
            failed(ended, payloads.size(), thrown.getCause());
        } catch (ReflectiveOperationException | RuntimeException error) {
            failed(ended, payloads.size(), error);
        }
    }

    private Object invoke(byte[] payload, boolean isJoined) throws ReflectiveOperationException {
        if (!isJoined) {
            return method.invoke(server, takesTerm ? Long.valueOf(new String(payload, StandardCharsets.UTF_8)) : payload);
        }
        List<?> parts = joined(payload);
        if (!folds) {
            return method.invoke(server, parts);
        }
        Object folded = parts.get(0);
        for (Object next : parts.subList(1, parts.size())) {
            folded = method.invoke(server, folded, next);
        }
        return folded;
    }

    /** Decodes a payload that consists of several parts. A part without a result is null. */
    private List<Object> joined(byte[] payload) {
        List<Object> results = new ArrayList<>();
        for (Reader parts = new Reader(payload, 0, payload.length); parts.next(); ) {
            Part part = Part.read(parts.part());
            results.add(showsParts ? part : part.result());
        }
        return results;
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

    private static void result(Writer ended, Object result) {
        if (result instanceof byte[] one) {
            outcome(ended, RESULT, one);
            return;
        }
        if (result == null) {
            outcome(ended, NONE, NOTHING);
            return;
        }
        Writer results = new Writer();
        boolean named = false;
        for (Object one : result instanceof Iterable<?> many ? many : List.of(result)) {
            if (one instanceof Output output) {
                results.bytes(1, output.result()).bytes(2, output.branch().getBytes(StandardCharsets.UTF_8));
                named = true;
            } else if (one instanceof byte[] plain && !named) {
                results.bytes(1, plain);
            } else {
                throw new ClassCastException("a function returned " + one.getClass().getName()
                    + "; it may return byte[], null, Output, or an Iterable of byte[] or of Output");
            }
        }
        outcome(ended, SEVERAL, Arrays.copyOf(results.data(), results.size()));
    }

    private void failed(Writer ended, int count, Throwable error) {
        for (int i = 0; i < count; i++) {
            failure(ended, error);
        }
    }

    private void failure(Writer ended, Throwable error) {
        StringWriter trace = new StringWriter();
        error.printStackTrace(new PrintWriter(trace));
        boolean may = options.retries() > 0 && Arrays.stream(options.retryOn()).anyMatch(kind -> kind.isInstance(error));
        Writer failure = new Writer()
            .text(1, error.getClass().getName())
            .text(2, error.getMessage() == null ? "" : error.getMessage())
            .text(3, trace.toString())
            .number(4, may ? 1 : 0);
        outcome(ended, FAILED, Arrays.copyOf(failure.data(), failure.size()));
    }

    static void outcome(Writer ended, int kind, byte[] payload) {
        ended.bytes(1, payload).entry(2, kind);
    }
}
