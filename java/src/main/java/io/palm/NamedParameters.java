package io.palm;

import java.lang.reflect.Method;
import java.lang.reflect.Parameter;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;

/** Decodes a JSON object keyed by parameter name into the arguments of a method. */
final class NamedParameters {
    /** One parameter. Its default, {@code orElse}, is parsed JSON that is decoded for each call, because the function may modify it. */
    private record Named(JsonDecoder decoder, boolean isRequired, Object orElse) {}

    private final Map<String, Named> parameters = new LinkedHashMap<>();

    /** Throws IllegalArgumentException if a parameter has no unique name, no encoding, or an invalid default. */
    NamedParameters(Method method) {
        for (Parameter parameter : method.getParameters()) {
            Param declared = parameter.getAnnotation(Param.class);
            if (declared == null && !parameter.isNamePresent()) {
                throw new IllegalArgumentException("its parameters have no names: add @Param to each, or compile with javac -parameters");
            }
            String name = declared == null ? parameter.getName() : declared.value();
            JsonDecoder decoder = JsonDecoder.of(parameter.getParameterizedType());
            Named named = declared == null || declared.orElse().isEmpty()
                ? new Named(decoder, parameter.getType() != Optional.class, null)
                : new Named(decoder, false, parseDefault(declared, decoder));
            if (parameters.put(name, named) != null) {
                throw new IllegalArgumentException("two parameters are named " + name);
            }
        }
    }

    static boolean areUsedBy(Method method) {
        return method.getParameterCount() != 1 || method.getParameters()[0].isAnnotationPresent(Param.class);
    }

    /** Returns the arguments in order. An empty payload counts as an empty object. */
    Object[] decode(byte[] payload) {
        Object json = payload.length == 0 ? Map.of() : Json.parse(PayloadType.text(payload));
        Map<?, ?> fields = JsonDecoder.Builder.expect(Map.class, "an object", json);
        for (Object name : fields.keySet()) {
            if (!parameters.containsKey(name)) {
                throw new IllegalArgumentException("unknown parameter " + name);
            }
        }
        return parameters.entrySet().stream().map(entry -> {
            String name = entry.getKey();
            Named named = entry.getValue();
            if (named.isRequired() && !fields.containsKey(name)) {
                throw new IllegalArgumentException("missing parameter " + name);
            }
            return named.decoder().decodeAt(name, fields.containsKey(name) ? fields.get(name) : named.orElse());
        }).toArray();
    }

    @Override
    public String toString() {
        return "a JSON object with the parameters " + parameters.keySet();
    }

    private static Object parseDefault(Param declared, JsonDecoder decoder) {
        try {
            Object json = Json.parse(declared.orElse());
            decoder.decode(json);
            return json;
        } catch (IllegalArgumentException error) {
            throw new IllegalArgumentException("the default of " + declared.value() + " is invalid: " + error.getMessage(), error);
        }
    }
}
