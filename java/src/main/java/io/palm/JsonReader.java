package io.palm;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.exc.StreamConstraintsException;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.deser.DefaultDeserializationContext;
import com.fasterxml.jackson.databind.exc.InvalidFormatException;
import com.fasterxml.jackson.databind.exc.ValueInstantiationException;
import java.io.IOException;
import java.lang.reflect.Type;

/** Reads JSON as one Java type. Its errors give the location of a value and not the value, which may be secret. */
final class JsonReader {
    /** Reads one value, and leaves the parser at its last token. */
    interface Step<T> {
        T read(JsonSyntax.Parser parser) throws IOException;
    }

    private record Bound(ObjectMapper mapper, ObjectReader reader) {}

    private final Type type;
    private volatile Bound bound;
    /** Why every value is refused, if the type needs Jackson 3. Otherwise null. */
    private String refusal;

    /** Throws IllegalArgumentException if the type or a part of it cannot be read. */
    JsonReader(Type type) {
        this.type = type;
        ObjectMapper mapper = Json.mapper();
        try {
            ((DefaultDeserializationContext) mapper.getDeserializationContext())
                .createDummyInstance(mapper.getDeserializationConfig())
                .findRootValueDeserializer(mapper.constructType(type));
        } catch (Jackson3.Refused refused) { // each read fails in the same way, so the rest of the program can run
            refusal = refused.getMessage();
        } catch (JsonMappingException error) {
            throw explain(error);
        }
    }

    String refusal() {
        return refusal;
    }

    /** Reads a whole text. Throws IllegalArgumentException if it is malformed or does not match the type. */
    Object read(String text) {
        return parse(text, this::read);
    }

    /** Reads the value that starts at the parser's current token. */
    Object read(JsonSyntax.Parser parser) throws IOException {
        ObjectMapper mapper = Json.mapper();
        Bound current = bound;
        if (current == null || current.mapper() != mapper) {
            ObjectReader reader = mapper.readerFor(mapper.constructType(type)).without(DeserializationFeature.FAIL_ON_TRAILING_TOKENS);
            bound = current = new Bound(mapper, reader);
        }
        return (parser.hasMarks() ? current.reader().withAttribute(JsonSyntax.Parser.class, parser) : current.reader()).readValue(parser);
    }

    /** Applies a step to a text that must hold exactly one value. If an object repeats a key, its last value counts, as in Python. */
    static <T> T parse(String text, Step<T> step) {
        try {
            return parseOnce(text, step);
        } catch (IOException | RuntimeException mismatch) {
            try { // a syntax error anywhere is the more useful report
                if (parseOnce(text, RepeatedKeys::occurIn)) {
                    return parse(parseOnce(text, RepeatedKeys::keepLast).toString(), step);
                }
            } catch (StreamConstraintsException tooLarge) {
                throw new IllegalArgumentException("JSON exceeds a limit: " + tooLarge.getOriginalMessage(), tooLarge);
            } catch (IOException malformed) {
                throw new IllegalArgumentException("malformed JSON"
                    + (malformed instanceof JsonProcessingException known ? " at character " + known.getLocation().getCharOffset() : ""));
            }
            throw explain(mismatch);
        }
    }

    private static <T> T parseOnce(String text, Step<T> step) throws IOException {
        try (JsonSyntax.Parser parser = new JsonSyntax.Parser(Json.mapper().createParser(text), text)) {
            if (parser.nextToken() == null) {
                throw JsonMappingException.from(parser, "expected a value");
            }
            T value = step.read(parser);
            if (parser.nextToken() != null) {
                throw JsonMappingException.from(parser, "expected the end");
            }
            return value;
        }
    }

    /** Translates an error of Jackson, as in {@code expected a string, got null at $.items[2].name}. */
    static IllegalArgumentException explain(Exception error) {
        if (error instanceof JsonMappingException mapping && mapping.getPath().stream().anyMatch(JsonReader::isInProtobuf)) {
            return new IllegalArgumentException(
                "a protobuf message cannot be a part of JSON: send it alone, in another message, or as one of a Stream", error);
        }
        String problem = error instanceof JsonProcessingException known ? known.getOriginalMessage() : error.getMessage();
        if (error instanceof ValueInstantiationException rejected && rejected.getCause() != null) {
            problem = rejected.getType().getRawClass().getSimpleName() + " rejected the value (" + rejected.getCause() + ")";
        } else if (error instanceof InvalidFormatException invalid) {
            problem = "expected a valid " + invalid.getTargetType().getSimpleName();
        }
        StringBuilder text = new StringBuilder(String.valueOf(problem));
        if (error instanceof JsonMappingException mapping && (mapping.getProcessor() instanceof JsonParser || !mapping.getPath().isEmpty())) {
            text.append(" at $");
            mapping.getPath().forEach(step -> text.append(step.getFieldName() == null ? "[" + step.getIndex() + "]" : "." + step.getFieldName()));
        }
        return new IllegalArgumentException(text.toString(), error.getCause());
    }

    private static boolean isInProtobuf(JsonMappingException.Reference step) {
        return step.getFrom() != null && Protobuf.encodes(step.getFrom().getClass());
    }
}
