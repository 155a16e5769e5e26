import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.databind.*;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.node.*;
import com.fasterxml.jackson.databind.ser.impl.*;
import io.palm.Json;
import io.palm.PayloadType;
import java.lang.reflect.*;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;

/**
 * Writes and reads the value of each generated class with PALM and with plain Jackson, and prints a line of JSON with
 * both outcomes. It also reads variants of the text, in which the field `theValue` is null, missing and so on.
 */
public class Judge {
    static final SimpleFilterProvider FILTERS = new SimpleFilterProvider()
        .addFilter("parts", SimpleBeanPropertyFilter.serializeAllExcept("x", "floor", "thread"))
        .addFilter("value", SimpleBeanPropertyFilter.serializeAllExcept("theValue"));
    /** Spring Boot's settings, and PALM's documented form of BigDecimal. */
    static final ObjectMapper PLAIN = JsonMapper.builder().findAndAddModules().filterProvider(FILTERS)
        .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS, SerializationFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
        .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES, DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
        .withConfigOverride(BigDecimal.class, decimal -> decimal.setFormat(JsonFormat.Value.forShape(JsonFormat.Shape.STRING)))
        .build();

    public static void main(String[] arguments) throws Exception {
        Json.useMapper(Json.newMapper().setFilterProvider(FILTERS));
        for (int i = 0; i < Integer.parseInt(arguments[0]); i++) {
            Method function = Class.forName("Case" + i).getDeclaredMethod("value");
            System.out.println(PLAIN.writeValueAsString(compare(function)));
        }
    }

    static Map<String, List<String>> compare(Method function) throws Exception {
        Class<?> type = function.getReturnType();
        Object value = function.invoke(null);
        Map<String, List<String>> outcomes = new LinkedHashMap<>();
        String text = outcome(() -> PLAIN.writeValueAsString(value));
        outcomes.put("write", List.of("", text, outcome(() -> {
            checkResultType(type);
            return new String(PayloadType.encode(value), StandardCharsets.UTF_8);
        })));
        if (!text.startsWith("!")) {
            variants(text).forEach((name, input) -> outcomes.put(name, List.of(
                input,
                outcome(() -> describe(PLAIN.readValue(input, type), List.of())),
                outcome(() -> describe(PayloadType.of(type).decode(input.getBytes(StandardCharsets.UTF_8)), List.of())))));
        }
        return outcomes;
    }

    /** Checks the type as a server does when it starts. */
    static void checkResultType(Class<?> type) throws Exception {
        Method check = Json.class.getDeclaredMethod("checkWritable", Type.class);
        check.setAccessible(true);
        if (check.invoke(null, type) instanceof String refusal) {
            throw new IllegalArgumentException(refusal);
        }
    }

    static Map<String, String> variants(String text) throws Exception {
        Map<String, String> texts = new LinkedHashMap<>(Map.of("read", text));
        if (PLAIN.readTree(text) instanceof ObjectNode object && object.has("theValue")) {
            JsonNode value = object.get("theValue");
            ObjectNode missing = object.deepCopy().without("theValue");
            texts.put("missing", missing.toString());
            texts.put("null", object.deepCopy().putNull("theValue").toString());
            texts.put("alias", missing.deepCopy().set("other", value).toString());
            texts.put("upper key", missing.deepCopy().set("THEVALUE", value).toString());
            texts.put("first key", PLAIN.createObjectNode().<ObjectNode>set("theValue", value).setAll(missing).toString());
            if (value instanceof ArrayNode items && !items.isEmpty()) {
                texts.put("single", object.deepCopy().set("theValue", items.get(0)).toString());
                texts.put("null item", object.deepCopy().set("theValue", items.deepCopy().addNull()).toString());
            } else if (value.isTextual()) {
                texts.put("lower", object.deepCopy().put("theValue", value.asText().toLowerCase(Locale.ROOT)).toString());
                texts.put("unknown", object.deepCopy().put("theValue", "STRANGER").toString());
                texts.put("with time", object.deepCopy().put("theValue", value.asText() + "T00:00:00Z").toString());
                texts.put("millis", object.deepCopy().put("theValue", 86_400_000).toString());
            }
        }
        return texts;
    }

    /** Returns the result, or an exclamation mark and the error. */
    static String outcome(Callable<String> action) {
        try {
            return action.call();
        } catch (Exception error) {
            return "!" + (error instanceof InvocationTargetException ? error.getCause() : error);
        }
    }

    /** Describes a value without Jackson. PALM reads a missing Optional as empty, and a small integer as a Long. */
    static String describe(Object value, List<Object> parents) {
        if (value == null || List.of(Optional.empty(), OptionalInt.empty(), OptionalDouble.empty()).contains(value)) {
            return "null";
        } else if (parents.stream().anyMatch(parent -> parent == value)) {
            return "cycle";
        } else if (value instanceof Calendar calendar) {
            return calendar.toInstant().toString();
        } else if (value instanceof Date date) {
            return date.getClass().getName() + date.getTime();
        }
        List<Object> path = Stream.concat(parents.stream(), Stream.of(value)).toList();
        List<Object> parts = parts(value);
        if (parts == null) {
            return value.getClass().getSimpleName().replace("Integer", "Long") + " " + value;
        }
        String name = value instanceof Set ? "Set" : value.getClass().getSimpleName();
        return name + parts.stream().map(part -> describe(part, path)).toList();
    }

    /** Returns the items or fields of a value, or null if it has none. */
    static List<Object> parts(Object value) {
        List<Object> parts = new ArrayList<>();
        if (value instanceof Collection<?> items) {
            parts.addAll(items);
        } else if (value instanceof Map<?, ?> map) {
            parts.addAll(map.keySet());
            parts.addAll(map.values());
        } else if (value instanceof Optional<?> optional) {
            parts.add(optional.get());
        } else if (value instanceof AtomicReference<?> reference) {
            parts.add(reference.get());
        } else if (value.getClass().isArray()) {
            for (int i = 0; i < Array.getLength(value); i++) {
                parts.add(Array.get(value, i));
            }
        } else if (value.getClass().getPackageName().isEmpty() && !(value instanceof Enum)) {
            for (Field field : value.getClass().getDeclaredFields()) {
                field.setAccessible(true);
                try {
                    parts.add(field.get(value));
                } catch (IllegalAccessException impossible) {
                    throw new AssertionError(impossible);
                }
            }
        } else {
            return null;
        }
        return parts;
    }
}
