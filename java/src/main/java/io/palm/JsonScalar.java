package io.palm;

import com.fasterxml.jackson.core.JsonToken;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.sql.Time;
import java.sql.Timestamp;
import java.time.DateTimeException;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.OffsetDateTime;
import java.time.OffsetTime;
import java.time.ZonedDateTime;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeFormatterBuilder;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Date;
import java.util.List;
import java.util.Locale;
import java.util.UUID;
import java.util.function.Function;
import java.util.function.Predicate;

/**
 * A type that is a single JSON token. Jackson's own handling of these types converts between tokens, and writes times
 * differently from Python.
 *
 * @param expected the description of a valid value, for error messages
 * @param parser converts a token's text, and rejects it by throwing or by returning null
 * @param formatter converts a value to a JSON string, or is null if Jackson writes the type as Python does
 */
record JsonScalar<T>(Class<T> type, String expected, Predicate<JsonToken> accepts, Function<String, T> parser, Function<T, String> formatter) {
    private static final DateTimeFormatter MICROSECONDS = new DateTimeFormatterBuilder().appendInstant(6).toFormatter();
    private static final DateTimeFormatter SECONDS = DateTimeFormatter.ofPattern("HH:mm:ss", Locale.ROOT);
    private static final String ZONED = "a time with a UTC offset";

    static final List<JsonScalar<?>> ALL = withSqlTypes(
        new JsonScalar<>(Boolean.class, "a boolean", JsonToken::isBoolean, Boolean::valueOf, null),
        number(Byte.class, "an 8-bit integer", Byte::valueOf),
        number(Short.class, "a 16-bit integer", Short::valueOf),
        number(Integer.class, "a 32-bit integer", Integer::valueOf),
        number(Long.class, "a 64-bit integer", Long::valueOf),
        number(BigInteger.class, "an integer", BigInteger::new),
        number(Float.class, "a 32-bit float", text -> finite(Float.valueOf(text))),
        number(Double.class, "a 64-bit float", text -> finite(Double.valueOf(text))),
        number(Number.class, "a finite number", JsonScalar::parseNumber), // also a number in an Object
        new JsonScalar<>(
            BigDecimal.class, "a decimal number", token -> token.isNumeric() || token == JsonToken.VALUE_STRING, BigDecimal::new, BigDecimal::toString),
        string(String.class, "a string", text -> text, null),
        string(byte[].class, "base64", JsonSyntax::parseBytes, Base64.getEncoder()::encodeToString),
        string(UUID.class, "a UUID", text -> text.length() == 36 ? UUID.fromString(text) : null, null),
        string(LocalDate.class, "a date", LocalDate::parse, LocalDate::toString),
        string(LocalTime.class, "a time of day without a UTC offset", LocalTime::parse, JsonScalar::formatTime),
        string(OffsetTime.class, "a time of day with a UTC offset", OffsetTime::parse, time -> formatTime(time.toLocalTime()) + time.getOffset()),
        string(LocalDateTime.class, "a time without a UTC offset", LocalDateTime::parse, JsonScalar::formatDateTime),
        string(OffsetDateTime.class, ZONED, OffsetDateTime::parse, time -> formatDateTime(time.toLocalDateTime()) + time.getOffset()),
        string(ZonedDateTime.class, ZONED, ZonedDateTime::parse, time -> formatDateTime(time.toLocalDateTime()) + time.getOffset()),
        string(Instant.class, ZONED, JsonScalar::parseInstant, JsonScalar::formatInstant),
        string(Date.class, ZONED, text -> Date.from(parseInstant(text)), date -> formatInstant(date.toInstant())),
        string(Duration.class, "a duration", Duration::parse, JsonScalar::formatDuration));

    /** Returns the value that a text stands for, or null if it is invalid. */
    T parse(String text) {
        try {
            return parser.apply(text);
        } catch (IllegalArgumentException | DateTimeException rejected) {
            return null;
        }
    }

    /** Adds the subclasses of Date, unless a custom runtime lacks their module. */
    private static List<JsonScalar<?>> withSqlTypes(JsonScalar<?>... scalars) {
        List<JsonScalar<?>> all = new ArrayList<>(List.of(scalars));
        if (ModuleLayer.boot().findModule("java.sql").isPresent()) {
            all.addAll(Sql.ALL);
        }
        return List.copyOf(all);
    }

    /** Jackson would drop a timestamp's microseconds, and read a date in UTC but write it in the JVM's time zone. */
    private static final class Sql {
        static final List<JsonScalar<?>> ALL = List.of(
            string(Timestamp.class, ZONED, text -> Timestamp.from(parseInstant(text)), time -> formatInstant(time.toInstant())),
            string(java.sql.Date.class, "a date", text -> java.sql.Date.valueOf(LocalDate.parse(text)), java.sql.Date::toString),
            string(Time.class, "a time of day without a UTC offset", text -> Time.valueOf(LocalTime.parse(text)), Time::toString));
    }

    private static <T> JsonScalar<T> number(Class<T> type, String expected, Function<String, T> parser) {
        return new JsonScalar<>(type, expected, JsonToken::isNumeric, parser, null);
    }

    private static <T> JsonScalar<T> string(Class<T> type, String expected, Function<String, T> parser, Function<T, String> formatter) {
        return new JsonScalar<>(type, expected, JsonToken.VALUE_STRING::equals, parser, formatter);
    }

    private static <T extends Number> T finite(T number) {
        return Double.isFinite(number.doubleValue()) ? number : null;
    }

    private static Number parseNumber(String text) {
        if (text.indexOf('.') >= 0 || text.indexOf('e') >= 0 || text.indexOf('E') >= 0) {
            return finite(Double.valueOf(text));
        }
        BigInteger integer = new BigInteger(text);
        return integer.bitLength() < Long.SIZE ? (Number) integer.longValue() : integer;
    }

    private static Instant parseInstant(String text) {
        return OffsetDateTime.parse(text).toInstant();
    }

    private static String formatInstant(Instant time) {
        return time.getNano() > 0 && time.getNano() % 1000 == 0 ? MICROSECONDS.format(time) : time.toString();
    }

    private static String formatDateTime(LocalDateTime time) {
        return time.toLocalDate() + "T" + formatTime(time.toLocalTime());
    }

    private static String formatTime(LocalTime time) {
        return SECONDS.format(time) + fraction(time.getNano());
    }

    /** Python cannot read the sign that Java puts on each part of a negative duration. */
    private static String formatDuration(Duration signed) {
        Duration duration = signed.abs();
        Duration rest = duration.minusDays(duration.toDays());
        return (signed.isNegative() ? "-P" : "P")
            + (duration.toDays() > 0 || rest.isZero() ? duration.toDays() + "D" : "")
            + (rest.isZero() ? "" : "T" + rest.getSeconds() + fraction(rest.getNano()).replaceFirst("0+$", "") + "S");
    }

    /** Python writes fractions of a second with six digits, where Java would use three if it can. */
    private static String fraction(int nanos) {
        return nanos == 0 ? "" : "." + Integer.toString(1_000_000_000 + nanos).substring(1, nanos % 1000 == 0 ? 7 : 10);
    }
}
