import com.fasterxml.jackson.annotation.*;
import io.palm.*;
import java.lang.annotation.*;
import java.util.*;
import tools.jackson.databind.*;
import tools.jackson.databind.annotation.*;
import tools.jackson.databind.ser.std.NullSerializer;

/** The server of test_jackson_3.py, in an application that uses Jackson 3. */
public class Mixed {
    static final JsonNode TREE = tools.jackson.databind.node.JsonNodeFactory.instance.objectNode().put("total", 5);

    record Event(JsonNode data) {}

    record Masked(@JsonSerialize(using = NullSerializer.class) String card) {}

    @Retention(RetentionPolicy.RUNTIME)
    @JacksonAnnotationsInside
    @JsonSerialize(using = NullSerializer.class)
    @interface Sensitive {}

    record Bundled(@Sensitive String card) {}

    static class Private {
        public int id;
        @JsonSerialize
        @JsonDeserialize
        private int total;
    }

    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    interface Snake {}

    record Named(int netAmount) implements Snake {}

    @EnumNaming(EnumNamingStrategies.LowerCamelCaseStrategy.class)
    enum State { ON_HOLD }

    record Parsed(@JsonDeserialize(as = LinkedList.class) List<Integer> items) {}

    record Both(
        @JsonSerialize(using = NullSerializer.class)
        @com.fasterxml.jackson.databind.annotation.JsonSerialize(using = com.fasterxml.jackson.databind.ser.std.NullSerializer.class)
        String card,
        @JsonProperty("n") int count,
        @JsonIgnore JsonNode ignored) {}

    record Outer(Masked masked) {}

    private int runs;

    @PalmFunction public int runs() { return runs; }
    @PalmFunction public JsonNode tree() { runs++; return TREE; }
    @PalmFunction public List<Event> events() { runs++; return List.of(new Event(TREE)); }
    @PalmFunction public Masked masked() { runs++; return new Masked("0000"); }
    @PalmFunction public Optional<Masked> maskedAgain() { runs++; return Optional.of(new Masked("0000")); }
    @PalmFunction public Bundled bundled() { runs++; return new Bundled("0000"); }
    @PalmFunction public Private hidden() { runs++; return new Private(); }
    @PalmFunction public Named named() { runs++; return new Named(1); }
    @PalmFunction public State state() { runs++; return State.ON_HOLD; }
    @PalmFunction public Map<State, Integer> states() { runs++; return Map.of(State.ON_HOLD, 1); }

    @PalmFunction public void takesTree(JsonNode value) { runs++; }
    @PalmFunction public void takesEvent(@Param(value = "event", orElse = "{}") Event value) { runs++; }
    @PalmFunction public void takesParsed(Parsed value) { runs++; }
    @PalmFunction public void takesHidden(Private value) { runs++; }
    @PalmFunction(batch = 2) public List<Integer> takesNamed(List<Named> values) { return List.of(runs++); }

    @PalmFunction public Object untypedTree() { return TREE; }
    @PalmFunction public Map<String, Object> treeInMap() { return Map.of("data", TREE); }
    @PalmFunction public Map<String, Object> maskedInMap() { return Map.of("data", new Masked("0000")); }
    @PalmFunction public Object outer() { return new Outer(null); }

    @PalmFunction public Both both() { return new Both("0000", 1, TREE); }
    @PalmFunction public Parsed parsed(Masked value) { return new Parsed(List.of(value.card().length())); }

    public static void main(String[] arguments) {
        if (Boolean.getBoolean("ownMapper")) {
            Json.useMapper(new com.fasterxml.jackson.databind.ObjectMapper());
        }
        Palm.serve(Mixed::new);
    }
}
