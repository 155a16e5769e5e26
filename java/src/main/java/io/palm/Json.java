package io.palm;

import com.fasterxml.jackson.annotation.JsonFilter;
import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonFactoryBuilder;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.StreamReadConstraints;
import com.fasterxml.jackson.core.StreamWriteConstraints;
import com.fasterxml.jackson.core.json.JsonWriteFeature;
import com.fasterxml.jackson.core.util.JsonRecyclerPools;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.annotation.JsonSerialize;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.ContainerSerializer;
import com.fasterxml.jackson.databind.ser.DefaultSerializerProvider;
import com.fasterxml.jackson.databind.ser.impl.UnknownSerializer;
import com.fasterxml.jackson.databind.ser.std.BeanSerializerBase;
import com.fasterxml.jackson.databind.ser.std.ReferenceTypeSerializer;
import com.fasterxml.jackson.datatype.jdk8.Jdk8Module;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import com.fasterxml.jackson.module.paramnames.ParameterNamesModule;
import java.io.IOException;
import java.io.StringWriter;
import java.lang.reflect.Type;
import java.util.HashSet;
import java.util.Objects;
import java.util.Set;

/**
 * The Jackson mapper for the JSON payloads and results of this process.
 *
 * <pre>{@code
 * Json.useMapper(Json.newMapper().setPropertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE));
 * }</pre>
 */
public final class Json {
    /** A value may be inside this many arrays and objects. Deeper or cyclic values cause an error instead of a stack overflow. */
    private static final int MAX_DEPTH = 256;
    /** Python's limit. Converting a longer number takes quadratic time. */
    private static final int MAX_NUMBER_CHARS = 4300;

    private static volatile ObjectMapper mapper = newMapper();
    /** Answers {@link #isCustomized} for the mapper that the program has supplied. Null if it has supplied none. */
    private static volatile ClassValue<Boolean> customized;

    private Json() {}

    /**
     * Returns a new mapper with PALM's defaults: it writes values as Python does, converts nothing between strings,
     * numbers and booleans, and rejects missing and null fields unless they are optional.
     */
    public static ObjectMapper newMapper() {
        return JsonMapper.builder(newFactory())
            .addModules(new Jdk8Module(), new JavaTimeModule(), new ParameterNamesModule(), new JsonModule())
            .addModules(TypeIdSerializer.newModule(), Jackson3.newModule())
            .accessorNaming(new JsonModule.RecordAccessors())
            .enable(DeserializationFeature.FAIL_ON_NUMBERS_FOR_ENUMS)
            .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES, DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
            .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS, SerializationFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
            .build();
    }

    /**
     * Makes every server and client of this process use a copy of a mapper, whose own settings then decide what is
     * accepted. Call this after you configure the mapper, before you create a {@link PayloadType}, and before
     * {@link Palm#serve} or in its factory.
     */
    @SuppressWarnings("serial") // never serialized
    public static void useMapper(ObjectMapper replacement) {
        // The application may share its mapper, so only a copy gets the modules. copy() fails for a subclass that does not override it.
        ObjectMapper copy = new ObjectMapper(Objects.requireNonNull(replacement, "mapper")) {};
        mapper = copy.registerModules(TypeIdSerializer.newModule(), Jackson3.newModule());
        customized = new ClassValue<>() {
            @Override
            protected Boolean computeValue(Class<?> type) {
                return hasOwnForm(copy, type);
            }
        };
    }

    static ObjectMapper mapper() {
        return mapper;
    }

    /** Returns whether the program's own mapper has been given a JSON form for a class. */
    static boolean isCustomized(Class<?> type) {
        return customized != null && customized.get(type);
    }

    private static boolean hasOwnForm(ObjectMapper own, Class<?> type) {
        boolean hasMixIn = own.findMixInClassFor(type) != null;
        if (hasMixIn || own.getDeserializationContext().getFactory().hasExplicitDeserializerFor(own.getDeserializationConfig(), type)) {
            return true;
        }
        try {
            JsonSerializer<?> serializer = own.getSerializerProviderInstance().findValueSerializer(type);
            return !(serializer instanceof BeanSerializerBase || serializer instanceof UnknownSerializer);
        } catch (JsonMappingException | IllegalArgumentException withoutForm) {
            forgetSerializers(own);
            return false;
        }
    }

    /** Writes a value according to its class. Throws IllegalArgumentException if it has no JSON form. */
    static String write(Object value) {
        ObjectMapper current = mapper;
        StringWriter text = new StringWriter();
        try (JsonGenerator generator = new JsonSyntax.Generator(current.createGenerator(text))) {
            current.writeValue(generator, value);
        } catch (IOException | Jackson3.Refused error) {
            forgetSerializers(current);
            throw JsonReader.explain(error);
        }
        return text.toString();
    }

    /**
     * Throws IllegalArgumentException if a declared type or a part of it has no JSON form. Returns the reason if it needs
     * Jackson 3, and otherwise null.
     */
    static String checkWritable(Type type) {
        try {
            checkWritable(mapper.constructType(type), null, mapper.getSerializerProviderInstance(), new HashSet<>());
            return null;
        } catch (Jackson3.Refused refused) {
            forgetSerializers(mapper);
            return refused.getMessage();
        } catch (JsonMappingException error) {
            forgetSerializers(mapper);
            throw JsonReader.explain(error);
        }
    }

    private static void checkWritable(JavaType type, BeanProperty owner, SerializerProvider provider, Set<JavaType> seen) throws JsonMappingException {
        if (type == null || !seen.add(type)) {
            return;
        }
        JsonSerializer<?> serializer = provider.findValueSerializer(type, owner);
        if (serializer instanceof UnknownSerializer || serializer instanceof BeanSerializerBase) {
            JsonModule.checkIsBean(type);
        }
        if (serializer instanceof ContainerSerializer || serializer instanceof ReferenceTypeSerializer) {
            checkWritable(type.getContentType(), owner, provider, seen);
        }
        if (hasFilter(type, owner, provider)) {
            return; // the filter chooses the fields, which are checked when they are written
        }
        for (var properties = serializer.properties(); properties.hasNext(); ) {
            // With @JsonSerialize, the declared type may not be what is written.
            if (properties.next() instanceof BeanPropertyWriter property && property.getAnnotation(JsonSerialize.class) == null && !property.hasSerializer()) {
                checkWritable(property.getType(), property, provider, seen);
            }
        }
    }

    private static boolean hasFilter(JavaType type, BeanProperty owner, SerializerProvider provider) {
        boolean isOnField = owner != null && owner.getAnnotation(JsonFilter.class) != null;
        return isOnField || provider.getConfig().introspectClassAnnotations(type).getClassInfo().hasAnnotation(JsonFilter.class);
    }

    /** Jackson caches a serializer before it sets up the fields. After a failure, it would use it without their converters. */
    private static void forgetSerializers(ObjectMapper failed) {
        ((DefaultSerializerProvider) failed.getSerializerProvider()).flushCachedSerializers();
    }

    private static JsonFactory newFactory() {
        JsonFactoryBuilder factory = new JsonFactoryBuilder().disable(JsonWriteFeature.WRITE_HEX_UPPER_CASE);
        StreamReadConstraints.Builder limits = StreamReadConstraints.builder()
            .maxNestingDepth(MAX_DEPTH + 1).maxNumberLength(MAX_NUMBER_CHARS).maxStringLength(Integer.MAX_VALUE);
        try {
            limits.maxNameLength(Integer.MAX_VALUE);
            factory.streamWriteConstraints(StreamWriteConstraints.builder().maxNestingDepth(MAX_DEPTH + 1).build());
            // The default pool is a ThreadLocal, which ThreadState would remove after each message.
            factory.recyclerPool(JsonRecyclerPools.newBoundedPool(16));
        } catch (LinkageError missing) {
            // The project has chosen Jackson 2.15, which lacks these settings.
        }
        return factory.streamReadConstraints(limits.build()).build();
    }
}
