"""Generates Java classes with Jackson's annotations, and a value of each, for test_json_against_jackson.py.

Each class has a field `theValue`, whose type and annotations vary. The values of the types that PALM writes as Python
does are ones for which Jackson's text is the same; test_json.py covers the others.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import NamedTuple


class Field(NamedTuple):
    type: str
    value: str
    traits: str = ""
    """Words that select the annotations that suit it."""


class Annotation(NamedTuple):
    source: str
    suits: str = "any"
    """The traits of which a field needs one."""
    allows: tuple[str, ...] = ()
    """The variants of the input, as Judge.java names them, that must be accepted because of this annotation."""
    omits: bool = False
    """Whether it writes a text that lacks a required field, or has null in it."""


INSTANT = 'Instant.parse("2024-02-29T10:11:12Z")'
ZONED = 'ZonedDateTime.parse("2024-02-29T10:11:12+01:00")'
POINT = 'new Point(1, "a")'
FIELDS = [
    Field("boolean", "false", "number"),
    Field("Boolean", "true", "number object"),
    Field("byte", "(byte) -3", "number"),
    Field("short", "(short) 0", "number"),
    Field("int", "0", "number"),
    Field("Integer", "7", "number object"),
    Field("long", "1L << 60", "number"),
    Field("float", "0.1f", "number"),
    Field("double", "2.5", "number"),
    Field("Double", "0.0", "number object"),
    Field("Number", "7L", "number object"),
    Field("BigInteger", "BigInteger.TEN.pow(30)", "number object"),
    Field("BigDecimal", 'new BigDecimal("1.50")', "number object"),
    Field("char", "'c'"),
    Field("String", '"[1]"', "text object"),
    Field("String", '""', "object"),
    Field("UUID", "new UUID(1, 2)", "object binary"),
    Field("byte[]", "new byte[] {-1, 0}", "object binary"),
    Field("char[]", "new char[] {'a', 'b'}", "object"),
    Field("int[]", "new int[] {1, 2}", "object items"),
    Field("long[]", "new long[] {1}", "object items"),
    Field("boolean[]", "new boolean[] {}", "object items"),
    Field("float[]", "new float[] {0.5f}", "object items binary"),
    Field("double[]", "new double[] {1.5, 2}", "object items binary"),
    Field("String[]", 'new String[] {"a"}', "object items texts"),
    Field("List<String>", 'new ArrayList<>(List.of("a", "b"))', "object items texts"),
    Field("List<Long>", "new ArrayList<>(List.of(1L))", "object items number"),
    Field("List<BigDecimal>", "new ArrayList<>(List.of(BigDecimal.ONE))", "object items number"),
    Field("List<int[]>", "new ArrayList<>(List.of(new int[] {1}))", "object items"),
    Field("List<Point>", f"new ArrayList<>(List.of({POINT}))", "object items beans"),
    Field("List<Size>", "new ArrayList<>(List.of(Size.SMALL))", "object items enum"),
    Field("List<LocalDate>", "new ArrayList<>(List.of(LocalDate.of(2024, 2, 29)))", "object items date"),
    Field("Set<Integer>", "new HashSet<>()", "object items"),
    Field("SortedSet<String>", 'new TreeSet<>(Set.of("a"))', "object items texts"),
    Field("Deque<Integer>", "new ArrayDeque<>(List.of(1))", "object"),
    Field("EnumSet<Size>", "EnumSet.of(Size.SMALL)", "object enum"),
    Field("Iterable<String>", 'List.of("a")'),
    Field("Map<String, String>", 'new HashMap<>(Map.of("x", "a", "label", ""))', "object map texts"),
    Field("Map<Long, Point>", f"new HashMap<>(Map.of(1L, {POINT}))", "object map beans"),
    *(
        Field(f"Map<{key}, Integer>", f"new HashMap<>(Map.of({value}, 1))", "map")
        for key, value in {
            "Double": "1.5",
            "Character": "'c'",
            "Boolean": "true",
            "Renamed": "Renamed.ONE",
            "Ordinal": "Ordinal.ONE",
            "YearMonth": "YearMonth.of(2024, 2)",
            "Locale": "Locale.UK",
            "URI": 'URI.create("a:b")',
            "Sku": 'new Sku("a")',
            "Keyed": 'new Keyed("a")',
            "Printed": 'new Printed("a")',
        }.items()
    ),
    Field("Map<Point, Integer>", f"Map.of({POINT}, 1)", "only keys"),
    Field("EnumMap<Size, Integer>", "new EnumMap<>(Map.of(Size.SMALL, 1))", "object map"),
    Field("Map.Entry<String, Integer>", 'Map.entry("a", 1)', "entry"),
    Field("Optional<String>", 'Optional.of("a")', "object texts"),
    Field("Optional<Point>", f"Optional.of({POINT})", "object beans"),
    Field("Optional<Long>", "Optional.empty()", "object number"),
    Field("OptionalInt", "OptionalInt.of(1)", "object"),
    Field("OptionalDouble", "OptionalDouble.of(1.5)"),
    Field("AtomicReference<String>", 'new AtomicReference<>("a")', "object"),
    Field("AtomicReference<String>", "new AtomicReference<>()"),
    Field("AtomicLong", "new AtomicLong(1)", "object"),
    Field("Object", 'Map.of("a", List.of(1, 2.5, "b"))', "object"),
    Field("Object", "7L", "object typed"),
    Field("Object", "2.5", "typed"),
    Field("Object", "new UUID(1, 2)", "typed"),
    Field("JsonNode", 'JsonNodeFactory.instance.objectNode().put("a", 1).putNull("b")', "object"),
    Field("ArrayNode", "JsonNodeFactory.instance.arrayNode().add(1.5).addNull()", "object"),
    Field("LocalDate", "LocalDate.of(2024, 2, 29)", "object date"),
    Field("LocalTime", "LocalTime.of(10, 11, 12)", "object clock"),
    Field("LocalDateTime", "LocalDateTime.of(2024, 2, 29, 10, 11, 12)", "object date clock"),
    Field("Instant", INSTANT, "object zoned"),
    Field("OffsetDateTime", f"{ZONED}.toOffsetDateTime()", "object zoned"),
    Field("ZonedDateTime", ZONED, "object zoned"),
    Field("ZonedDateTime", f'{ZONED}.withZoneSameInstant(ZoneId.of("Europe/Paris"))', "region"),
    Field("Date", f"Date.from({INSTANT})", "only legacy"),
    Field("java.sql.Timestamp", f"java.sql.Timestamp.from({INSTANT})", "only legacy"),
    Field("Calendar", f"GregorianCalendar.from({ZONED})", "legacy"),
    Field("Duration", "Duration.ofSeconds(5)", "object duration"),
    Field("Period", "Period.ofDays(3)", "object"),
    Field("Year", "Year.of(2024)", "object number"),
    Field("YearMonth", "YearMonth.of(2024, 2)"),
    Field("MonthDay", "MonthDay.of(2, 29)"),
    Field("Month", "Month.MAY", "enum"),
    Field("DayOfWeek", "DayOfWeek.MONDAY", "enum"),
    Field("ZoneId", 'ZoneId.of("Europe/Paris")'),
    Field("TimeZone", 'TimeZone.getTimeZone("UTC")'),
    Field("URI", 'URI.create("a:b")', "object"),
    Field("Locale", "Locale.UK", "object"),
    Field("Currency", 'Currency.getInstance("EUR")'),
    Field("java.nio.file.Path", 'java.nio.file.Path.of("/a")'),
    Field("java.nio.charset.Charset", "java.nio.charset.StandardCharsets.UTF_8"),
    Field("java.nio.ByteBuffer", "java.nio.ByteBuffer.wrap(new byte[] {1})"),
    Field("java.util.regex.Pattern", 'java.util.regex.Pattern.compile("a+")'),
    Field("StringBuilder", 'new StringBuilder("a")'),
    Field("StackTraceElement", 'new StackTraceElement("A", "b", null, 1)'),
    Field("Refusal", 'new Refusal("no")'),
    Field("Size", "Size.SMALL", "object enum"),
    Field("Renamed", "Renamed.ONE", "object enum"),
    Field("Ordinal", "Ordinal.ONE", "enum"),
    Field("Coded", "Coded.OK"),
    Field("Camel", "Camel.TWO_WORDS"),
    Field("Point", POINT, "object bean beans typed"),
    Field("Place", "new Place()", "object bean beans"),
    Field("Sku", 'new Sku("a")', "object"),
    Field("Money", 'new Money(new BigDecimal("1.50"))', "object"),
    Field("Serial", "new Serial(BigInteger.TEN.pow(30))"),
    Field("Wide", "new Wide(BigInteger.TEN.pow(30))"),
    Field("Tags", 'new Tags(List.of("a"))', "object"),
    Field("Optional<Blank>", 'Optional.of(new Blank(""))'),
    Field("Secret", "new Secret()"),
    Field("Busy", "new Busy()", "only busy"),
    Field("List<Busy>", "List.of(new Busy())", "only filtered"),
    Field("Filtered", "new Filtered()", "filtered"),
    Field("List<Thread>", "List.of(Thread.currentThread())", "only threads"),
    Field("Animal", "new Cat(9)", "only animal"),
    Field("List<Animal>", "List.of(new Cat(9))", "only animals"),
    Field("Figure", "new Circle(1)", "object"),
    Field("List<Event>", 'List.of(new Click("click", 1))'),
    Field("Payment", 'new Card("card", 1)', "object"),
    Field("OwnId", 'new OwnId("own", 1)'),
    Field("Parent", "Parent.withChild()", "object"),
    Field("Node", "Node.ring()", "object identity"),
    Field("Team", "new Team()"),
    Field("List<Product>", 'Collections.nCopies(2, new Product(new UUID(1, 2), "a"))'),
    Field("Derived", "new Derived(0)"),
    Field("Accessors", "new Accessors()"),
    Field("Factory", "Factory.of(1)"),
    Field("Planet", "Planet.MARS"),
    Field("Resolved", "new Resolved(1)", "beans bean typed"),
    Field("Tagged", "Tagged.ONE"),
    Field("Envelope", 'new Envelope("cat", new Cat(9))'),
    Field("Celsius", "new Celsius(1.5)"),
    Field("Pet", "new Dog(1)"),
    Field("Home", "new Home()", "bean"),
    Field("String", "null", "only null"),
    Field("Point", "null", "only null"),
    Field("Open", "new Open()", "object"),
    Field("OpenRecord", 'new OpenRecord(1, Map.of("a", "b"))'),
]
"""A field with the trait `only` needs an annotation that names another of its traits."""

CAT = "@JsonSubTypes(@JsonSubTypes.Type(Cat.class))"
TIMES = "date clock zoned legacy duration"
ON_FIELDS = [
    Annotation(""),
    Annotation('@JsonProperty(value = "renamed", index = 0, defaultValue = "1", namespace = "a")'),
    Annotation("@JsonProperty(required = true)"),
    Annotation("@JsonProperty(isRequired = OptBoolean.TRUE)", "number"),
    Annotation("@JsonProperty(access = READ_ONLY)", "number bean", ("missing", "null")),
    Annotation("@JsonProperty(access = WRITE_ONLY)", "number bean", omits=True),
    Annotation("@JsonProperty(access = READ_WRITE)", "text"),
    Annotation('@JsonPropertyDescription("a") @JsonView(Object.class)', "text bean"),
    Annotation('@JsonAlias({"other", "third"})', "number bean items", ("alias",)),
    Annotation("@JsonIgnore", "number bean busy threads animal animals"),
    Annotation("@JsonIgnore(false)", "text"),
    Annotation("@JsonRawValue", "text"),
    Annotation("@JsonMerge", "bean items map text"),
    Annotation("@JsonMerge(OptBoolean.FALSE)", "items"),
    Annotation(
        '@JacksonInject(value = "a", optional = OptBoolean.TRUE, useInput = OptBoolean.TRUE)', "text", ("missing",)
    ),
    *(Annotation(f"@JsonInclude({which})") for which in ("NON_NULL", "NON_ABSENT", "NON_EMPTY", "NON_DEFAULT")),
    Annotation("@JsonInclude(NON_NULL)", "null"),
    Annotation("@JsonInclude(value = CUSTOM, valueFilter = Everything.class)", "number bean"),
    Annotation("@JsonInclude(content = NON_EMPTY)", "map texts"),
    Annotation("@JsonInclude(content = CUSTOM, contentFilter = Everything.class)", "map texts"),
    *(Annotation(f"@JsonSetter(nulls = Nulls.{which})", "any", ("null",)) for which in ("SET", "SKIP", "AS_EMPTY")),
    Annotation("@JsonSetter(nulls = Nulls.FAIL)", "number texts"),
    *(
        Annotation(f"@JsonSetter(contentNulls = Nulls.{which})", "items", ("null item",))
        for which in ("SET", "SKIP", "AS_EMPTY")
    ),
    Annotation("@JsonSetter(contentNulls = Nulls.FAIL)", "items"),
    *(
        Annotation(f"@JsonFormat(shape = JsonFormat.Shape.{shape})", f"number enum items binary text {TIMES}")
        for shape in ("STRING", "NUMBER", "NUMBER_INT", "NUMBER_FLOAT", "ARRAY", "BOOLEAN", "NATURAL", "SCALAR")
    ),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.BINARY)", "binary"),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.ARRAY)", "beans"),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.OBJECT)", "entry beans"),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.STRING, radix = 16)", "number"),
    Annotation('@JsonFormat(pattern = "d MMMM yyyy", locale = "fr")', "date legacy"),
    Annotation('@JsonFormat(pattern = "dd-MMM-yyyy", with = ACCEPT_CASE_INSENSITIVE_VALUES)', "date", ("lower",)),
    Annotation('@JsonFormat(pattern = "yyyy-MM-dd HH:mm:ss", timezone = "Asia/Tokyo")', "zoned legacy"),
    Annotation('@JsonFormat(pattern = "HH:mm", lenient = OptBoolean.FALSE)', "clock legacy"),
    Annotation('@JsonFormat(pattern = "MILLIS")', "duration"),
    Annotation('@JsonFormat(timezone = "Asia/Tokyo")', "zoned legacy"),
    Annotation("@JsonFormat(lenient = OptBoolean.TRUE)", "date zoned", ("with time", "millis")),
    Annotation("@JsonFormat(with = WRITE_DATES_WITH_ZONE_ID)", "region"),
    Annotation("@JsonFormat(with = ADJUST_DATES_TO_CONTEXT_TIME_ZONE)", "zoned"),
    Annotation("@JsonFormat(without = READ_DATE_TIMESTAMPS_AS_NANOSECONDS)", "zoned duration", ("millis",)),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.NUMBER, without = WRITE_DATE_TIMESTAMPS_AS_NANOSECONDS)", TIMES),
    Annotation("@JsonFormat(with = ACCEPT_SINGLE_VALUE_AS_ARRAY)", "items", ("single",)),
    Annotation("@JsonFormat(with = {ACCEPT_SINGLE_VALUE_AS_ARRAY, WRITE_SINGLE_ELEM_ARRAYS_UNWRAPPED})", "items"),
    Annotation("@JsonFormat(with = WRITE_SORTED_MAP_ENTRIES)", "map"),
    Annotation("@JsonFormat(with = ACCEPT_CASE_INSENSITIVE_PROPERTIES)", "enum beans", ("lower",)),
    Annotation("@JsonFormat(with = READ_UNKNOWN_ENUM_VALUES_AS_NULL)", "enum", ("unknown",)),
    Annotation("@JsonFormat(with = READ_UNKNOWN_ENUM_VALUES_USING_DEFAULT_VALUE)", "enum", ("unknown",)),
    Annotation('@JsonIgnoreProperties({"x", "floor", "thread"})', "beans map busy"),
    Annotation('@JsonIgnoreProperties(value = {"x", "floor"}, allowGetters = true, ignoreUnknown = true)', "beans"),
    Annotation('@JsonIgnoreProperties(value = {"x", "floor"}, allowSetters = true)', "beans", omits=True),
    Annotation('@JsonIncludeProperties({"label", "city"})', "beans map"),
    Annotation('@JsonFilter("parts")', "beans map busy filtered", omits=True),
    Annotation('@JsonFilter("parts") @JsonUnwrapped', "bean busy", omits=True),
    Annotation('@JsonFilter("unknown")', "bean map"),
    Annotation("@JsonPropertyOrder(alphabetic = true)", "beans map"),
    Annotation('@JsonUnwrapped(prefix = "a_", suffix = "_z")', "bean"),
    Annotation("@JsonUnwrapped(enabled = false)", "bean"),
    Annotation("@JsonIdentityInfo(generator = ObjectIdGenerators.IntSequenceGenerator.class)", "beans"),
    Annotation("@JsonIdentityReference(alwaysAsId = true)", "identity"),
    *(
        Annotation(
            f"@JsonTypeInfo(use = JsonTypeInfo.Id.{use}, include = JsonTypeInfo.As.{how}) {CAT}", "animal animals"
        )
        for use in ("NAME", "SIMPLE_NAME", "MINIMAL_CLASS")
        for how in ("PROPERTY", "WRAPPER_OBJECT", "WRAPPER_ARRAY", "EXTERNAL_PROPERTY")
    ),
    Annotation("@JsonTypeInfo(use = JsonTypeInfo.Id.CLASS)", "typed items"),
    Annotation("@JsonTypeInfo(use = JsonTypeInfo.Id.NONE)", "bean"),
    Annotation(
        "@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, include = JsonTypeInfo.As.EXISTING_PROPERTY, "
        "defaultImpl = Cat.class, requireTypeIdForSubtypes = OptBoolean.FALSE)",
        "animal animals",
    ),
    Annotation("@JsonSerialize(using = Mask.class) @JsonDeserialize(using = TreeToNull.class)", "object busy threads"),
    Annotation(
        "@JsonSerialize(contentUsing = Mask.class) @JsonDeserialize(contentUsing = TreeToNull.class)", "texts threads"
    ),
    Annotation("@JsonSerialize(keyUsing = KeyMask.class) @JsonDeserialize(keyUsing = KeyToNull.class)", "map keys"),
    Annotation("@JsonSerialize(nullsUsing = Mask.class, typing = JsonSerialize.Typing.STATIC)", "beans"),
    Annotation("@JsonSerialize(nullsUsing = Mask.class) @JsonDeserialize(using = TreeToNull.class)", "null"),
    Annotation("@JsonSerialize(converter = ToText.class) @JsonDeserialize(converter = Upper.class)", "text"),
    Annotation(
        "@JsonSerialize(contentConverter = ToText.class) @JsonDeserialize(contentConverter = Upper.class)", "texts"
    ),
    Annotation("@JsonSerialize(as = Cat.class) @JsonDeserialize(as = Cat.class)", "animal"),
    Annotation("@JsonSerialize(contentAs = Cat.class) @JsonDeserialize(contentAs = Cat.class)", "animals"),
    Annotation("@JsonSerializeAs(Cat.class) @JsonDeserializeAs(Cat.class)", "animal"),
]

ON_CLASSES = [
    Annotation("@JsonNaming(PropertyNamingStrategies.KebabCaseStrategy.class)"),
    Annotation('@JsonPropertyOrder({"theValue", "count"}) @JsonRootName("root") @JsonClassDescription("a")'),
    Annotation("@JsonInclude(NON_DEFAULT)"),
    Annotation("@JsonInclude(NON_EMPTY)"),
    Annotation("@JsonFormat(shape = JsonFormat.Shape.ARRAY)"),
    Annotation("@JsonFormat(with = ACCEPT_CASE_INSENSITIVE_PROPERTIES)", allows=("upper key",)),
    Annotation('@JsonIgnoreProperties("count")'),
    Annotation('@JsonIgnoreProperties(value = "count", allowGetters = true)'),
    Annotation('@JsonIncludeProperties("theValue")'),
    Annotation('@JsonFilter("value")', omits=True),
    Annotation("@JsonAutoDetect(fieldVisibility = JsonAutoDetect.Visibility.ANY)"),
    Annotation('@JsonAppend(attrs = @JsonAppend.Attr(value = "a", include = ALWAYS), prepend = true)'),
    Annotation("@JsonTypeInfo(use = JsonTypeInfo.Id.NAME)"),
    Annotation("@JsonTypeInfo(use = JsonTypeInfo.Id.CLASS, include = JsonTypeInfo.As.WRAPPER_ARRAY)"),
    Annotation("@JsonIdentityInfo(generator = ObjectIdGenerators.IntSequenceGenerator.class)"),
    Annotation('@JsonIdentityInfo(generator = ObjectIdGenerators.PropertyGenerator.class, property = "count")'),
]

SHAPES = {
    "record": """<C> record <N>(int count, <A> <T> theValue) {
        static <N> value() { return new <N>(3, <V>); } }""",
    "fields": """<C> class <N> { public int count; <A> public <T> theValue;
        static <N> value() { var made = new <N>(); made.count = 3; made.theValue = <V>; return made; } }""",
    "setters": """<C> class <N> { public int count; <A> private <T> theValue;
        public <T> getTheValue() { return theValue; } public void setTheValue(<T> value) { theValue = value; }
        static <N> value() { var made = new <N>(); made.count = 3; made.theValue = <V>; return made; } }""",
    "initial value": """<C> class <N> { public int count = 3; private <T> theValue = <V>;
        <A> public <T> getTheValue() { return theValue; } public void setTheValue(<T> value) { theValue = value; }
        static <N> value() { return new <N>(); } }""",
    "creator": """<C> class <N> { public final int count; <A> public final <T> theValue;
        @JsonCreator <N>(int count, <T> theValue) { this.count = count; this.theValue = theValue; }
        static <N> value() { return new <N>(3, <V>); } }""",
    "builder": """<C> @JsonDeserialize(builder = <N>.Builder.class) record <N>(int count, <A> <T> theValue) {
        <C> @JsonPOJOBuilder(withPrefix = "set", buildMethodName = "make") static class Builder {
            public int count; <A> public <T> theValue; <N> make() { return new <N>(count, theValue); } }
        static <N> value() { return new <N>(3, <V>); } }""",
}
IMPORTS = """
    com.fasterxml.jackson.annotation.* com.fasterxml.jackson.databind.* com.fasterxml.jackson.databind.annotation.*
    com.fasterxml.jackson.databind.node.* java.math.* java.net.URI java.time.* java.util.* java.util.concurrent.atomic.*
"""
STATIC_IMPORTS = ("JsonFormat.Feature", "JsonInclude.Include", "JsonProperty.Access")


class Case(NamedTuple):
    shape: str
    field: Field
    on_field: Annotation
    on_class: Annotation

    @property
    def loses_required_field(self) -> bool:
        """Whether writing and reading drops a field that PALM requires, so that it may reject Jackson's own text."""
        on_class, on_field = self.on_class.source, self.on_field.source
        omits_required = on_class.startswith("@JsonInclude(") and "required = true" in on_field
        ignores_unwrapped = on_class.startswith("@JsonIncludeProperties") and "@JsonUnwrapped(prefix" in on_field
        return self.on_field.omits or self.on_class.omits or omits_required or ignores_unwrapped

    def source(self, name: str) -> str:
        text = SHAPES[self.shape].replace("<N>", name).replace("<C>", self.on_class.source)
        return (
            text.replace("<A>", self.on_field.source).replace("<T>", self.field.type).replace("<V>", self.field.value)
        )

    def __str__(self) -> str:
        return f"{self.on_class.source} {self.shape}: {self.on_field.source} {self.field.type} = {self.field.value}"


def suits(annotation: Annotation, field: Field) -> bool:
    traits = field.traits.split()
    if annotation.suits == "any":
        return "only" not in traits and "region" not in traits
    return not set(traits).isdisjoint(annotation.suits.split())


def every_case(seed: int) -> Iterator[Case]:
    """Yield each annotation on each field that it suits, in a random shape of class."""
    chance = random.Random(seed)
    for annotation in ON_FIELDS:
        for field in FIELDS:
            if suits(annotation, field):
                on_class = chance.choice(ON_CLASSES) if chance.random() < 0.25 else Annotation("")
                yield Case(chance.choice(list(SHAPES)), field, annotation, on_class)


def sample(seed: int) -> list[Case]:
    """Return a few cases that together have every field and every annotation."""
    cases = list(every_case(seed))
    random.Random(seed).shuffle(cases)
    chosen, seen = [], set[object]()
    for min_new_parts in (2, 1):
        for case in cases:
            if len(set(case) - seen) >= min_new_parts:
                seen.update(case)
                chosen.append(case)
    return chosen


def source_of(cases: list[Case]) -> str:
    """Return one Java file with a class for each case."""
    lines = [f"import {name};" for name in IMPORTS.split()]
    lines += [f"import static com.fasterxml.jackson.annotation.{name}.*;" for name in STATIC_IMPORTS]
    return "\n".join([*lines, *(case.source(f"Case{i}") for i, case in enumerate(cases))])
