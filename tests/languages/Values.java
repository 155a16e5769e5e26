import com.fasterxml.jackson.annotation.*;
import com.fasterxml.jackson.databind.*;
import com.fasterxml.jackson.databind.annotation.*;
import com.fasterxml.jackson.databind.node.ArrayNode;
import io.palm.*;
import java.lang.annotation.*;
import java.math.BigDecimal;
import java.time.*;
import java.util.*;

/** The server of test_json.py. It adds to Records the less common types. */
public class Values extends Records implements Identified<UUID> {
    @Retention(RetentionPolicy.RUNTIME)
    @Target(ElementType.TYPE_USE)
    @interface Nullable {}

    record Times(
        LocalDateTime local, OffsetDateTime offset, ZonedDateTime zoned, LocalTime time, Duration duration, Map<LocalDateTime, Duration> keyed,
        Date date, java.sql.Timestamp timestamp, java.sql.Date sqlDate, java.sql.Time sqlTime) {}

    record Page<T>(List<T> items, T first) {}

    static class Entity<T> {
        private T id;

        public T getId() {
            return id;
        }

        public void setId(T id) {
            this.id = id;
        }
    }

    static class Bean extends Entity<UUID> {
        public int count;
        public Times times;
        public Page<LocalDate> days;
        public Optional<Bean> next;
    }

    static class Defaults {
        public String name;
        public int retries = 3;
        public List<String> tags = new ArrayList<>();
        public @Nullable String note;
        public Optional<String> title;
        @JsonSetter(nulls = Nulls.SET)
        public Integer rank;
        public List<@Nullable String> gaps = Arrays.asList((String) null);
        private String nickname;

        public Optional<String> getNickname() {
            return Optional.ofNullable(nickname);
        }

        public void setNickname(String nickname) {
            this.nickname = nickname;
        }

        public boolean isTitled() {
            return title.isPresent();
        }
    }

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "kind")
    @JsonSubTypes({@JsonSubTypes.Type(value = Blob.class, name = "blob"), @JsonSubTypes.Type(value = Nothing.class, name = "nothing")})
    sealed interface Attachment {}

    record Blob(byte[] data, Object extra) implements Attachment {}

    record Nothing() implements Attachment {}

    record Sku(@JsonValue String code) {
        @JsonCreator
        Sku {}
    }

    enum Colour {
        @JsonProperty("red")
        RED
    }

    static class Place {
        public String city;
    }

    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    record Annotated(
            @JsonProperty("n") @JsonAlias("number") int count,
            @JsonIgnore String secret,
            @JsonFormat(pattern = "dd.MM.yyyy") LocalDate dueDay,
            @JsonFormat(shape = JsonFormat.Shape.STRING) long bigId,
            @JsonInclude(JsonInclude.Include.NON_NULL) String note,
            Sku sku,
            Colour colour,
            List<Attachment> attachments) {
        @JsonProperty
        public int getTwice() {
            return 2 * count;
        }
    }

    static class Flat {
        @JsonUnwrapped(prefix = "home_")
        public Place home;
        @JsonAnySetter
        @JsonAnyGetter
        public Map<String, Object> others = new LinkedHashMap<>();
    }

    @JsonIdentityInfo(generator = ObjectIdGenerators.IntSequenceGenerator.class)
    static class Ring {
        public Ring next;
    }

    record Price(BigDecimal netAmount, byte[] receipt) {}

    record Numbers(
        Optional<BigDecimal> decimal,
        @JsonFormat(shape = JsonFormat.Shape.STRING) Optional<java.math.BigInteger> quoted,
        Optional<Map<BigDecimal, Integer>> decimals,
        Optional<Map<java.math.BigInteger, Integer>> integers) {}

    @PalmFunction
    public boolean numbers(Numbers value) {
        return true;
    }

    @PalmFunction
    public JsonNode tree(JsonNode value) {
        return value;
    }

    @PalmFunction
    public Object untypedTree(JsonNode value) {
        return value;
    }

    @PalmFunction
    public ArrayNode elements(ArrayNode value) {
        return value;
    }

    @PalmFunction
    public Iterable<JsonNode> branches(JsonNode value) {
        return value;
    }

    @PalmFunction
    public java.nio.file.Path path(String text) {
        return java.nio.file.Path.of(text);
    }

    @PalmFunction
    public Bean bean(Bean value) {
        return value;
    }

    @PalmFunction
    public Defaults defaults(Defaults value) {
        return value;
    }

    @PalmFunction
    public Annotated annotated(Annotated value) {
        return value;
    }

    @PalmFunction
    public Flat flat(Flat value) {
        return value;
    }

    @PalmFunction
    public Price price(Price value) {
        return value;
    }

    @PalmFunction
    public Page<Attachment> attachments(Page<Attachment> value) {
        return value;
    }

    @PalmFunction
    public List<Map<String, Attachment>> folders(List<Map<String, Attachment>> value) {
        return value;
    }

    @PalmFunction
    public Ring ring(Ring value) {
        return value;
    }

    /** Switches to a mapper of the user's, or back. */
    @PalmFunction
    public void ownMapper(boolean isOwn) {
        Json.useMapper(isOwn ? new ObjectMapper() {}.setPropertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE) : Json.newMapper());
    }

    public static void main(String[] arguments) {
        Palm.serve(Values::new);
    }
}

/** Its functions return the classes of the values that they get. */
interface Identified<T> {
    @PalmFunction
    default String classes(@Param("one") T one, @Param("list") List<? extends T> list, @Param("array") T[] array, @Param("map") Map<T, Set<T>> map) {
        Map.Entry<T, Set<T>> entry = map.entrySet().iterator().next();
        return String.join(" ", List.of(one, list.get(0), array[0], entry.getKey(), entry.getValue().iterator().next())
            .stream().map(value -> value.getClass().getSimpleName()).toList());
    }

    @PalmFunction
    default List<T> twice(T one) {
        return List.of(one, one);
    }
}
