package io.palm;

import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.JsonMappingException;
import java.io.IOException;
import java.lang.reflect.Method;
import java.lang.reflect.Parameter;
import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;

/** Decodes a JSON object keyed by parameter name into the arguments of a method. */
final class NamedParameters {
    /** One parameter. Its default, {@code orElse}, is JSON or null. It is decoded for each call, because the function may modify it. */
    private record Named(JsonReader reader, String orElse) {}

    private final Map<String, Named> parameters = new LinkedHashMap<>();

    /** Throws IllegalArgumentException if a parameter has no unique name, no encoding, or an invalid default. */
    NamedParameters(Method method, Type[] types) {
        for (int i = 0; i < types.length; i++) {
            Parameter parameter = method.getParameters()[i];
            Param declared = parameter.getAnnotation(Param.class);
            if (declared == null && !parameter.isNamePresent()) {
                throw new IllegalArgumentException("its parameters have no names: add @Param to each, or compile with javac -parameters");
            }
            String name = declared == null ? parameter.getName() : declared.value();
            JsonReader reader = new JsonReader(types[i]);
            String orElse = Types.raw(types[i]) == Optional.class ? "null" : null;
            if (declared != null && !declared.orElse().isEmpty() && reader.refusal() == null) {
                orElse = checkDefault(declared, reader);
            }
            if (parameters.put(name, new Named(reader, orElse)) != null) {
                throw new IllegalArgumentException("two parameters are named " + name);
            }
        }
    }

    /** Returns why no payload can be decoded, if a parameter needs Jackson 3. Otherwise null. */
    String refusal() {
        return parameters.values().stream().map(named -> named.reader().refusal()).filter(Objects::nonNull).findFirst().orElse(null);
    }

    /** Returns the arguments in order. An empty payload counts as an empty object. */
    Object[] decode(byte[] payload) {
        Map<String, Object> given = payload.length == 0 ? Map.of() : JsonReader.parse(PayloadType.text(payload), this::readFields);
        return parameters.entrySet().stream().map(entry -> {
            Named named = entry.getValue();
            if (given.containsKey(entry.getKey())) {
                return given.get(entry.getKey());
            } else if (named.orElse() == null) {
                throw new IllegalArgumentException("missing parameter " + entry.getKey());
            }
            return named.reader().read(named.orElse());
        }).toArray();
    }

    @Override
    public String toString() {
        return "a JSON object with the parameters " + parameters.keySet();
    }

    private Map<String, Object> readFields(JsonSyntax.Parser parser) throws IOException {
        if (!parser.hasToken(JsonToken.START_OBJECT)) {
            throw JsonMappingException.from(parser, "expected an object, got " + StrictDeserializer.describe(parser.currentToken()));
        }
        Map<String, Object> given = new HashMap<>();
        for (String name; (name = parser.nextFieldName()) != null; ) {
            if (!parameters.containsKey(name)) {
                throw new IllegalArgumentException("unknown parameter " + name);
            }
            parser.nextToken();
            try {
                given.put(name, parameters.get(name).reader().read(parser));
            } catch (JsonMappingException mismatch) {
                throw JsonMappingException.wrapWithPath(mismatch, null, name);
            }
        }
        return given;
    }

    private static String checkDefault(Param declared, JsonReader reader) {
        try {
            reader.read(declared.orElse());
            return declared.orElse();
        } catch (IllegalArgumentException error) {
            throw new IllegalArgumentException("the default of " + declared.value() + " is invalid: " + error.getMessage(), error);
        }
    }
}
