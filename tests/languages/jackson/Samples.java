// The types, serializers and converters to which the generated classes refer.

import com.fasterxml.jackson.annotation.*;
import com.fasterxml.jackson.core.*;
import com.fasterxml.jackson.databind.*;
import com.fasterxml.jackson.databind.annotation.*;
import com.fasterxml.jackson.databind.util.StdConverter;
import java.io.IOException;
import java.math.*;
import java.util.*;

enum Size { SMALL, @JsonEnumDefaultValue LARGE }

enum Renamed { @JsonProperty("one") @JsonAlias("uno") ONE }

@JsonFormat(shape = JsonFormat.Shape.NUMBER)
enum Ordinal { ZERO, ONE }

enum Coded {
    OK;

    @JsonValue
    int code() { return 200; }
}

@EnumNaming(EnumNamingStrategies.LowerCamelCaseStrategy.class)
enum Camel { TWO_WORDS }

record Point(int x, String label) {}

class Place {
    public String city = "Vigo";
    public int floor;
    public Object extra;
}

record Sku(@JsonValue String code) { @JsonCreator Sku {} }

record Money(@JsonValue BigDecimal amount) { @JsonCreator Money {} }

record Serial(@JsonValue BigInteger number) { @JsonCreator Serial {} }

class Wide {
    @JsonValue
    final BigInteger number;

    public Wide(BigInteger number) { this.number = number; }
}

record Tags(@JsonValue List<String> all) { @JsonCreator(mode = JsonCreator.Mode.DELEGATING) Tags {} }

record Keyed(@JsonKey String code) { @JsonCreator static Keyed of(String code) { return new Keyed(code); } }

record Printed(String code) {
    @Override
    public String toString() { return code; }
}

/** An empty text stands for no value. */
record Blank(@JsonValue String text) { @JsonCreator static Blank of(String text) { return text.isEmpty() ? null : new Blank(text); } }

@JsonIgnoreType
class Secret { public String text = "x"; }

class Busy {
    public int id = 1;
    public Thread thread;
}

@JsonFilter("parts")
@JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
class Filtered {
    public int id = 1;
    public Thread thread;
}

interface Animal {}

@JsonTypeName("cat")
record Cat(int lives) implements Animal {}

@JsonTypeInfo(use = JsonTypeInfo.Id.DEDUCTION)
@JsonSubTypes({@JsonSubTypes.Type(Circle.class), @JsonSubTypes.Type(Square.class)})
interface Figure {}

record Circle(int radius) implements Figure {}

record Square(int side) implements Figure {}

@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, include = JsonTypeInfo.As.EXISTING_PROPERTY, property = "kind", visible = true)
@JsonSubTypes(value = @JsonSubTypes.Type(value = Click.class, names = {"click", "tap"}), failOnRepeatedNames = true)
interface Event {}

record Click(String kind, int x) implements Event {}

/** The type id is also a field, which Jackson does not fill, because it is not `visible`. */
@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, include = JsonTypeInfo.As.EXISTING_PROPERTY, property = "kind")
@JsonSubTypes(@JsonSubTypes.Type(value = Card.class, name = "card"))
interface Payment {}

record Card(String kind, int number) implements Payment {}

@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "kind")
@JsonTypeName("own")
record OwnId(@JsonTypeId String id, int x) {}

class Parent {
    @JsonManagedReference("family")
    public List<Child> children = new ArrayList<>();

    static Parent withChild() {
        Parent parent = new Parent();
        parent.children.add(new Child());
        parent.children.get(0).parent = parent;
        return parent;
    }
}

class Child {
    public int age;
    @JsonBackReference("family")
    public Parent parent;
}

@JsonIdentityInfo(generator = ObjectIdGenerators.PropertyGenerator.class, property = "id", scope = Node.class)
class Node {
    public long id;
    public Node next;

    static Node ring() {
        Node node = new Node();
        return node.next = node;
    }
}

/** The first id refers to an object that comes later. */
class Team {
    @JsonIdentityReference(alwaysAsId = true)
    public Node first = Node.ring();
    @JsonIdentityReference(alwaysAsId = true)
    public List<Node> others = List.of(first);
    public Node[] all = {first};
}

@JsonIdentityInfo(generator = ObjectIdGenerators.PropertyGenerator.class, property = "id", resolver = SimpleObjectIdResolver.class)
record Product(UUID id, String name) {}

@JsonAutoDetect(getterVisibility = JsonAutoDetect.Visibility.ANY, isGetterVisibility = JsonAutoDetect.Visibility.ANY)
record Derived(int count) {
    boolean isEmpty() { return count == 0; }
}

class Accessors {
    private String text = "a";
    private final List<Integer> items = new ArrayList<>();

    @JsonGetter("name")
    String read() { return text; }

    @JsonSetter("name")
    void write(String name) { text = name; }

    public List<Integer> getItems() { return items; }
}

@JsonIgnoreProperties(value = "total", allowGetters = true)
record Factory(int count, @JsonProperty(access = JsonProperty.Access.READ_ONLY) int twice, int total) {
    @JsonCreator(mode = JsonCreator.Mode.PROPERTIES)
    static Factory of(@JsonProperty("count") int count) { return new Factory(count, 2 * count, 3); }
}

@JsonFormat(shape = JsonFormat.Shape.OBJECT)
enum Planet {
    MARS;

    public int getMoons() { return 2; }

    @JsonCreator
    static Planet of(@JsonProperty("moons") int moons) { return MARS; }
}

@JsonTypeInfo(use = JsonTypeInfo.Id.CUSTOM, property = "kind")
@JsonTypeIdResolver(Resolver.class)
record Resolved(int x) {}

class Resolver extends com.fasterxml.jackson.databind.jsontype.impl.TypeIdResolverBase {
    public String idFromValue(Object value) { return "r"; }
    public String idFromValueAndType(Object value, Class<?> type) { return "r"; }
    public JavaType typeFromId(DatabindContext context, String id) { return context.constructType(Resolved.class); }
    public JsonTypeInfo.Id getMechanism() { return JsonTypeInfo.Id.CUSTOM; }
}

@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, include = JsonTypeInfo.As.WRAPPER_OBJECT)
enum Tagged { ONE }

/** The type id is a field of the outer class. */
record Envelope(
    String kind,
    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, include = JsonTypeInfo.As.EXTERNAL_PROPERTY, property = "kind")
    @JsonSubTypes(@JsonSubTypes.Type(Cat.class)) Animal body) {}

@JsonSerialize(converter = Celsius.Out.class)
@JsonDeserialize(converter = Celsius.In.class)
record Celsius(double degrees) {
    static class Out extends StdConverter<Celsius, List<Double>> {
        public List<Double> convert(Celsius value) { return List.of(value.degrees); }
    }

    static class In extends StdConverter<List<Double>, Celsius> {
        public Celsius convert(List<Double> value) { return new Celsius(value.get(0)); }
    }
}

@JsonDeserialize(as = Dog.class)
interface Pet {}

record Dog(int age) implements Pet {}

class Home {
    @JsonUnwrapped(prefix = "home_")
    public Place place = new Place();
    @JsonUnwrapped
    public Optional<Point> point = Optional.of(new Point(1, "a"));
}

class Open {
    @JsonAnyGetter
    @JsonAnySetter
    public Map<String, Object> others = new TreeMap<>(Map.of("a", "b"));
}

record OpenRecord(int id, @JsonAnyGetter @JsonAnySetter Map<String, Object> others) {}

@SuppressWarnings("serial")
class Refusal extends Exception {
    public Refusal(String message) {
        super(message, null, false, true);
        setStackTrace(new StackTraceElement[] {new StackTraceElement("A", "b", null, 1)});
    }
}

class Mask extends JsonSerializer<Object> {
    @Override
    public void serialize(Object value, JsonGenerator generator, SerializerProvider provider) throws IOException {
        generator.writeObject(List.of("***", 1.5));
    }
}

class KeyMask extends JsonSerializer<Object> {
    @Override
    public void serialize(Object value, JsonGenerator generator, SerializerProvider provider) throws IOException {
        generator.writeFieldName("***");
    }
}

class KeyToNull extends KeyDeserializer {
    @Override
    public Object deserializeKey(String key, DeserializationContext context) { return null; }
}

class TreeToNull extends JsonDeserializer<Object> {
    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) throws IOException {
        parser.getCodec().readTree(parser);
        return null;
    }
}

class ToText extends StdConverter<Object, String> {
    @Override
    public String convert(Object value) { return "text"; }
}

class Upper extends StdConverter<String, String> {
    @Override
    public String convert(String value) { return value.toUpperCase(Locale.ROOT); }
}

/** A filter of {@code @JsonInclude} that omits every value. */
class Everything {
    @Override
    public boolean equals(Object other) { return true; }
}
