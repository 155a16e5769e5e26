package io.palm;

import com.fasterxml.jackson.annotation.JacksonAnnotation;
import com.fasterxml.jackson.annotation.JsonAutoDetect;
import com.fasterxml.jackson.annotation.JsonAutoDetect.Visibility;
import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonFormat.Feature;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.KeyDeserializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.cfg.MapperConfig;
import com.fasterxml.jackson.databind.deser.ContextualDeserializer;
import com.fasterxml.jackson.databind.deser.DefaultDeserializationContext;
import com.fasterxml.jackson.databind.deser.std.StdScalarDeserializer;
import com.fasterxml.jackson.databind.introspect.AccessorNamingStrategy;
import com.fasterxml.jackson.databind.introspect.AnnotatedClass;
import com.fasterxml.jackson.databind.introspect.AnnotatedMethod;
import com.fasterxml.jackson.databind.introspect.DefaultAccessorNamingStrategy;
import com.fasterxml.jackson.databind.jsontype.TypeDeserializer;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanSerializerBuilder;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import com.fasterxml.jackson.databind.ser.ContextualSerializer;
import com.fasterxml.jackson.databind.ser.std.StdKeySerializers;
import com.fasterxml.jackson.databind.ser.std.StdScalarSerializer;
import com.fasterxml.jackson.databind.util.ClassUtil;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.IOException;
import java.lang.invoke.MethodType;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.ZonedDateTime;
import java.util.Arrays;
import java.util.Date;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/** Makes Jackson use the encodings of {@link JsonScalar} and the checks of {@link StrictDeserializer}. */
@SuppressWarnings("serial") // never serialized
final class JsonModule extends SimpleModule {
    /** Values that arrive later. Their getters describe their progress, and not the value. */
    private static final Set<String> DEFERRED = Set.of(
        Future.class.getName(), CompletionStage.class.getName(), "java.util.concurrent.Flow$Publisher", "org.reactivestreams.Publisher");

    JsonModule() {
        super("palm");
        JsonScalar.ALL.forEach(this::add);
        addAbstractTypeMapping(Set.class, LinkedHashSet.class);
        setDeserializerModifier(new StrictDeserializer.Modifier());
        setSerializerModifier(new BeanSerializerModifier() {
            @Override
            public BeanSerializerBuilder updateBuilder(SerializationConfig config, BeanDescription bean, BeanSerializerBuilder builder) {
                if (builder.hasProperties()) {
                    checkIsBean(bean.getType());
                }
                return builder;
            }

            @Override
            public JsonSerializer<?> modifyKeySerializer(SerializationConfig config, JavaType type, BeanDescription bean, JsonSerializer<?> serializer) {
                if (serializer instanceof StdKeySerializers.Default && !hasTextForm(type)) {
                    throw unsupported("a key of " + type.getRawClass().getTypeName()); // Jackson would write its toString()
                }
                return serializer;
            }
        });
    }

    /** Throws IllegalArgumentException for a class such as Thread, which has getters but does not hold data. */
    static void checkIsBean(JavaType type) {
        boolean isDeferred = ClassUtil.findRawSuperTypes(type.getRawClass(), null, true).stream().map(Class::getName).anyMatch(DEFERRED::contains);
        if (isDeferred || isFromJdk(type) && !type.isJavaLangObject() && !isPartOfException(type)) {
            throw unsupported(type.getRawClass().getTypeName());
        }
    }

    /** Exceptions are the only beans of the JDK that Jackson has a form for. */
    static boolean isPartOfException(JavaType type) {
        return type.isThrowable() || type.hasRawClass(StackTraceElement.class);
    }

    /** Returns whether a programmer has written the type's {@code toString}. The one that Java generates for a record is final. */
    private static boolean hasTextForm(JavaType type) {
        if (isFromJdk(type) || type.isContainerType() || type.isReferenceType()) {
            return !type.isContainerType() && !type.isReferenceType();
        }
        try {
            Method method = type.getRawClass().getMethod("toString");
            boolean isGenerated = type.isRecordType() && Modifier.isFinal(method.getModifiers());
            return method.getDeclaringClass() != Object.class && !isGenerated;
        } catch (NoSuchMethodException isInterface) {
            return false;
        }
    }

    private static IllegalArgumentException unsupported(String type) {
        return new IllegalArgumentException("PALM has no encoding for " + type + ": use a record, a bean, String, a number, List, Set, Map or byte[]");
    }

    private static boolean isFromJdk(JavaType type) {
        ClassLoader loader = type.getRawClass().getClassLoader();
        return loader == null || loader == ClassLoader.getPlatformClassLoader();
    }

    @SuppressWarnings("unchecked") // int.class is a Class<Integer>
    private <T> void add(JsonScalar<T> scalar) {
        Class<T> type = scalar.type();
        addDeserializer(type, new ScalarReader<>(scalar, type));
        Class<T> primitive = (Class<T>) MethodType.methodType(type).unwrap().returnType();
        addDeserializer(primitive, new ScalarReader<>(scalar, primitive));
        if (type != String.class && type != Boolean.class) {
            addKeyDeserializer(type, new KeyDeserializer() {
                @Override
                public Object deserializeKey(String key, DeserializationContext context) throws IOException {
                    checkLength(scalar, key, context.getParser());
                    T value = scalar.parse(key);
                    if (value == null) {
                        throw JsonMappingException.wrapWithPath(StrictDeserializer.mismatch(context, "expected " + scalar.expected()), null, key);
                    }
                    return value;
                }
            });
        }
        if (scalar.formatter() != null) {
            if (type != byte[].class) { // as a value, JsonSyntax writes it
                addSerializer(type, new ScalarWriter<>(scalar));
            }
            addKeySerializer(type, new JsonSerializer<T>() {
                @Override
                public void serialize(T key, JsonGenerator generator, SerializerProvider provider) throws IOException {
                    generator.writeFieldName(scalar.formatter().apply(key));
                }
            });
        }
    }

    /** Applies Jackson's limit to a number in a string or a key, which the parser has not checked. */
    private static void checkLength(JsonScalar<?> scalar, String text, JsonParser parser) throws IOException {
        if (Number.class.isAssignableFrom(scalar.type())) {
            parser.streamReadConstraints().validateFPLength(text.length());
        }
    }

    private static boolean isCustom(JsonFormat.Value format) {
        return format.hasPattern() || format.hasShape() || format.hasTimeZone();
    }

    /** A list's format also reaches its items, so a feature counts only for the types that it is about. */
    private static boolean changesWriting(JsonFormat.Value format, Class<?> type) {
        return isCustom(format) || type == ZonedDateTime.class && Boolean.TRUE.equals(format.getFeature(Feature.WRITE_DATES_WITH_ZONE_ID));
    }

    private static boolean changesReading(JsonFormat.Value format, Class<?> type) {
        boolean isTime = type == Date.class || type.getPackageName().equals("java.time");
        boolean hasTimeFeature = format.isLenient()
            || Boolean.TRUE.equals(format.getFeature(Feature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE))
            || format.getFeature(Feature.READ_DATE_TIMESTAMPS_AS_NANOSECONDS) != null;
        return isCustom(format) || isTime && hasTimeFeature;
    }

    /** Jackson's own handling of scalars, which applies to a field with {@code @JsonFormat}. It is created on first use. */
    private static final class Standard {
        static final ObjectMapper MAPPER = new ObjectMapper().registerModule(new JavaTimeModule());
    }

    private static final class ScalarReader<T> extends StdScalarDeserializer<T> implements ContextualDeserializer {
        private final JsonScalar<T> scalar;

        ScalarReader(JsonScalar<T> scalar, Class<T> type) {
            super(type);
            this.scalar = scalar;
        }

        @Override
        public JsonDeserializer<?> createContextual(DeserializationContext context, BeanProperty property) throws JsonMappingException {
            return changesReading(findFormatOverrides(context, property, handledType()), handledType()) ? standard(context, property) : this;
        }

        /** The value of a null with {@code Nulls.AS_EMPTY}, such as "" or 0. */
        @Override
        public Object getEmptyValue(DeserializationContext context) throws JsonMappingException {
            return standard(context, null).getEmptyValue(context);
        }

        private JsonDeserializer<?> standard(DeserializationContext context, BeanProperty property) throws JsonMappingException {
            return ((DefaultDeserializationContext) Standard.MAPPER.getDeserializationContext())
                .createDummyInstance(context.getConfig())
                .findContextualValueDeserializer(context.constructType(handledType()), property);
        }

        @Override
        public T deserialize(JsonParser parser, DeserializationContext context) throws IOException {
            if (!scalar.accepts().test(parser.currentToken())) {
                throw StrictDeserializer.mismatch(context, scalar.expected(), parser.currentToken());
            } else if (parser.hasToken(JsonToken.VALUE_STRING)) {
                checkLength(scalar, parser.getText(), parser);
            }
            T value = scalar.type() == byte[].class && context.getAttribute(JsonSyntax.Parser.class) instanceof JsonSyntax.Parser source
                ? readBytes(source, parser.getText())
                : scalar.parse(parser.getText());
            if (value == null) {
                throw StrictDeserializer.mismatch(context, "expected " + scalar.expected());
            }
            return value;
        }

        /** Jackson writes strings, booleans and the common numbers without a type id. */
        @Override
        public Object deserializeWithType(JsonParser parser, DeserializationContext context, TypeDeserializer types) throws IOException {
            return parser.currentToken().isScalarValue() ? deserialize(parser, context) : super.deserializeWithType(parser, context, types);
        }

        @Override
        public T getNullValue(DeserializationContext context) {
            return handledType().isPrimitive() ? scalar.type().cast(ClassUtil.defaultValue(handledType())) : null;
        }

        private T readBytes(JsonSyntax.Parser source, String text) {
            try {
                return scalar.type().cast(source.bytesOf(text));
            } catch (IllegalArgumentException invalid) {
                return null;
            }
        }
    }

    private static final class ScalarWriter<T> extends StdScalarSerializer<T> implements ContextualSerializer {
        private final JsonScalar<T> scalar;

        ScalarWriter(JsonScalar<T> scalar) {
            super(scalar.type());
            this.scalar = scalar;
        }

        @Override
        public JsonSerializer<?> createContextual(SerializerProvider provider, BeanProperty property) throws JsonMappingException {
            if (!changesWriting(findFormatOverrides(provider, property, handledType()), handledType())) {
                return this;
            }
            return provider.handlePrimaryContextualization(Standard.MAPPER.getSerializerProviderInstance().findValueSerializer(handledType()), property);
        }

        @Override
        public void serialize(T value, JsonGenerator generator, SerializerProvider provider) throws IOException {
            generator.writeString(scalar.formatter().apply(value));
        }
    }

    /** Limits a record's fields to its components and annotated methods. Jackson would also write a method such as {@code isEmpty()}. */
    static final class RecordAccessors extends DefaultAccessorNamingStrategy.Provider {
        @Override
        public AccessorNamingStrategy forRecord(MapperConfig<?> config, AnnotatedClass record) {
            JsonAutoDetect detection = record.getAnnotation(JsonAutoDetect.class);
            if (detection != null && (detection.getterVisibility() != Visibility.DEFAULT || detection.isGetterVisibility() != Visibility.DEFAULT)) {
                return super.forRecord(config, record);
            }
            return new DefaultAccessorNamingStrategy.RecordNaming(config, record) {
                @Override
                public String findNameForRegularGetter(AnnotatedMethod method, String name) {
                    return _fieldNames.contains(name) || isAnnotated(method) ? super.findNameForRegularGetter(method, name) : null;
                }

                @Override
                public String findNameForIsGetter(AnnotatedMethod method, String name) {
                    return !_fieldNames.contains(name) && isAnnotated(method) ? super.findNameForIsGetter(method, name) : null;
                }
            };
        }

        private static boolean isAnnotated(AnnotatedMethod method) {
            return Arrays.stream(method.getAnnotated().getAnnotations()).anyMatch(one -> one.annotationType().isAnnotationPresent(JacksonAnnotation.class));
        }
    }
}
