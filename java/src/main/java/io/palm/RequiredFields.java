package io.palm;

import com.fasterxml.jackson.annotation.JacksonInject;
import com.fasterxml.jackson.annotation.JsonAnySetter;
import com.fasterxml.jackson.annotation.JsonBackReference;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonTypeId;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.annotation.JsonUnwrapped;
import com.fasterxml.jackson.annotation.Nulls;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.util.JsonParserDelegate;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.deser.BeanDeserializer;
import com.fasterxml.jackson.databind.deser.CreatorProperty;
import com.fasterxml.jackson.databind.deser.SettableBeanProperty;
import com.fasterxml.jackson.databind.deser.ValueInstantiator;
import com.fasterxml.jackson.databind.deser.std.StackTraceElementDeserializer;
import com.fasterxml.jackson.databind.introspect.AnnotatedClass;
import com.fasterxml.jackson.databind.introspect.AnnotatedMember;
import com.fasterxml.jackson.databind.introspect.AnnotatedParameter;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.util.ClassUtil;
import java.io.IOException;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.AnnotatedParameterizedType;
import java.lang.reflect.Executable;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalDouble;
import java.util.OptionalInt;
import java.util.OptionalLong;
import java.util.stream.Stream;

/** Reads a record or bean, and checks that the JSON has each required field. Jackson would leave such a field null or 0. */
final class RequiredFields {
    /** Annotations of a field whose value does not come from a key of its own. */
    private static final List<Class<? extends Annotation>> INDIRECT =
        List.of(JacksonInject.class, JsonAnySetter.class, JsonBackReference.class, JsonTypeId.class, JsonUnwrapped.class);

    private final BeanDeserializer bean;
    /** The fields without a default value, and the position of each in that list by name. */
    private final List<SettableBeanProperty> fields = new ArrayList<>();
    private final Map<String, Integer> positions = new HashMap<>();

    RequiredFields(BeanDeserializer bean, BeanDescription description, BeanProperty owner, DeserializationContext context) throws IOException {
        this.bean = bean;
        ValueInstantiator instantiator = bean.getValueInstantiator();
        if (instantiator.canCreateUsingDelegate() || JsonModule.isPartOfException(description.getType())) {
            return;
        }
        Object blank = instantiator.canCreateUsingDefault() && !instantiator.canCreateFromObjectWith() ? instantiator.createUsingDefault(context) : null;
        List<SettableBeanProperty> all = new ArrayList<>();
        bean.properties().forEachRemaining(all::add);
        all.sort(Comparator.comparing(field -> field instanceof CreatorProperty ? field.getCreatorIndex() : field.getPropertyIndex())); // so errors name the first missing field
        for (SettableBeanProperty field : all) {
            if (field.getMember() == null || !isRead(field) || isHidden(field, description, owner, context.getConfig())) {
                continue;
            }
            boolean isDemanded = field.isRequired() && !isOptional(field.getType().getRawClass());
            if (isDemanded || !isNullable(field) && !hasInitialValue(blank, field, description)) {
                positions.put(field.getName(), fields.size());
                fields.add(field);
            }
        }
    }

    static boolean isOptional(Class<?> type) {
        return type == Optional.class || type == OptionalInt.class || type == OptionalLong.class || type == OptionalDouble.class;
    }

    /** Returns whether annotations allow a field to be null or missing. Any library's {@code @Nullable} counts. */
    static boolean isNullable(BeanProperty field) {
        Nulls nulls = field.getMetadata().getValueNulls();
        if (nulls != null) {
            return nulls != Nulls.FAIL;
        }
        JsonInclude include = Optional.ofNullable(field.getAnnotation(JsonInclude.class)).orElse(field.getContextAnnotation(JsonInclude.class));
        boolean isOmitted = include != null && switch (include.value()) {
            case ALWAYS, USE_DEFAULTS -> false;
            case NON_DEFAULT, CUSTOM -> true;
            default -> !field.getType().isPrimitive();
        };
        return isOmitted || belongsToException(field) || hasOptionalGetter(field.getMember()) || declarations(field.getMember()).anyMatch(RequiredFields::hasNullable);
    }

    /** Returns whether annotations allow null among the items of a field, as in {@code List<@Nullable String>}. */
    static boolean hasNullableItems(BeanProperty field) {
        if (field.getType().isReferenceType() && !field.getType().getContentType().isContainerType()) {
            return true;
        }
        return field.getMetadata().getContentNulls() == Nulls.SET || declarations(field.getMember())
            .anyMatch(element -> element instanceof AnnotatedParameterizedType generic
                && Arrays.stream(generic.getAnnotatedActualTypeArguments()).anyMatch(RequiredFields::hasNullable));
    }

    Object read(JsonParser parser, DeserializationContext context) throws IOException {
        Keys keys = new Keys(parser, context);
        Object value = bean.deserialize(keys, context);
        for (int i = keys.seen.nextClearBit(0); i < fields.size(); i = keys.seen.nextClearBit(i + 1)) {
            SettableBeanProperty absent = fields.get(i);
            if (isOptional(absent.getType().getRawClass()) && !(absent instanceof CreatorProperty)) {
                absent.set(value, absent.getValueDeserializer().getAbsentValue(context));
            }
        }
        return value;
    }

    static boolean isRead(SettableBeanProperty field) {
        JsonProperty declared = field.getAnnotation(JsonProperty.class);
        JsonIgnoreProperties ignored = field.getContextAnnotation(JsonIgnoreProperties.class);
        return !field.isIgnorable()
            && (declared == null || declared.access() != JsonProperty.Access.READ_ONLY)
            && (ignored == null || ignored.allowSetters() || !List.of(ignored.value()).contains(field.getName()))
            && INDIRECT.stream().allMatch(annotation -> field.getAnnotation(annotation) == null);
    }

    /** Returns whether Jackson keeps a field's key from the bean, because it is a type id or the field is excluded. */
    private static boolean isHidden(SettableBeanProperty field, BeanDescription description, BeanProperty owner, DeserializationConfig config) {
        JsonTypeInfo typing = owner == null ? null : owner.getAnnotation(JsonTypeInfo.class);
        if (typing == null) {
            typing = description.getClassAnnotations().get(JsonTypeInfo.class);
        }
        if (typing != null && !typing.visible() && typing.property().equals(field.getName())) {
            return true;
        }
        AnnotatedClass type = config.introspectClassAnnotations(field.getType()).getClassInfo();
        return Boolean.TRUE.equals(config.getAnnotationIntrospector().isIgnorableType(type));
    }

    /** Jackson reads a stack trace through a bean of its own, whose fields may be null. */
    private static boolean belongsToException(BeanProperty field) {
        Class<?> bean = field.getMember().getDeclaringClass();
        return bean == Throwable.class || bean.getEnclosingClass() == StackTraceElementDeserializer.class;
    }

    /** Returns whether a new bean, {@code blank}, has a value other than null, 0 or false in a field. */
    private static boolean hasInitialValue(Object blank, SettableBeanProperty field, BeanDescription description) {
        for (BeanPropertyDefinition definition : description.findProperties()) {
            AnnotatedMember accessor = definition.hasField() ? definition.getField() : definition.getGetter();
            if (blank != null && accessor != null && field.getMember().equals(definition.getPrimaryMember())) {
                accessor.fixAccess(true);
                Object value = accessor.getValue(blank);
                return value != null && !(accessor.getRawType().isPrimitive() && value.equals(ClassUtil.defaultValue(accessor.getRawType())));
            }
        }
        return false;
    }

    private static boolean hasNullable(AnnotatedElement element) {
        return Arrays.stream(element.getAnnotations()).anyMatch(annotation -> annotation.annotationType().getSimpleName().equals("Nullable"));
    }

    /** A bean usually stores an optional value as a nullable field, and wraps it only in the getter. */
    private static boolean hasOptionalGetter(AnnotatedMember setter) {
        return setter.getMember() instanceof Method method && method.getParameterCount() == 1 && !isOptional(method.getParameterTypes()[0])
            && Arrays.stream(method.getDeclaringClass().getMethods())
                .anyMatch(getter -> isOptional(getter.getReturnType()) && getter.getName().equals(method.getName().replaceFirst("^set", "get")));
    }

    /** Returns the places at which a field, setter or constructor parameter can be annotated, including its type. */
    private static Stream<AnnotatedElement> declarations(AnnotatedMember member) {
        if (member.getMember() instanceof Field field) {
            return Stream.of(field, field.getAnnotatedType());
        } else if (member.getMember() instanceof Executable setter && setter.getParameterCount() > 0) {
            var parameter = setter.getParameters()[member instanceof AnnotatedParameter indexed ? indexed.getIndex() : 0];
            Stream<AnnotatedElement> backingField = Arrays.stream(setter.getDeclaringClass().getDeclaredFields())
                .filter(field -> setter.getName().equalsIgnoreCase("set" + field.getName()))
                .flatMap(field -> Stream.of(field, field.getAnnotatedType()));
            return Stream.concat(Stream.of(parameter, parameter.getAnnotatedType()), backingField);
        }
        return Stream.empty();
    }

    /** Notes the keys of one object as Jackson reads them. It fails at the object's end, before a constructor gets a null. */
    private final class Keys extends JsonParserDelegate {
        final BitSet seen = new BitSet();
        private final DeserializationContext context;
        private int depth;

        Keys(JsonParser parser, DeserializationContext context) throws IOException {
            super(parser);
            this.context = context;
            if (!parser.hasToken(JsonToken.START_OBJECT)) { // Jackson has already read a type id
                onToken(parser.currentToken());
            }
        }

        @Override
        public JsonToken nextToken() throws IOException {
            JsonToken token = delegate.nextToken();
            if (token != null) {
                onToken(token);
            }
            return token;
        }

        @Override
        public JsonToken nextValue() throws IOException {
            return nextToken() == JsonToken.FIELD_NAME ? nextToken() : currentToken();
        }

        @Override
        public JsonParser skipChildren() throws IOException {
            if (hasCurrentToken() && currentToken().isStructStart()) {
                onToken(delegate.skipChildren().currentToken());
            }
            return this;
        }

        private void onToken(JsonToken token) throws IOException {
            if (token.isStructStart()) {
                depth++;
            } else if (token.isStructEnd() && depth-- == 0) {
                for (int i = seen.nextClearBit(0); i < fields.size(); i = seen.nextClearBit(i + 1)) {
                    if (!isOptional(fields.get(i).getType().getRawClass())) {
                        throw StrictDeserializer.mismatch(context, "missing field " + fields.get(i).getName());
                    }
                }
            } else if (token == JsonToken.FIELD_NAME && depth == 0) {
                SettableBeanProperty field = bean.findProperty(currentName()); // it also knows aliases
                Integer position = field == null ? null : positions.get(field.getName());
                if (position != null) {
                    if (field instanceof CreatorProperty && seen.cardinality() == fields.size() && seen.cardinality() == bean.getPropertyCount()) {
                        // Jackson has already created the value. JsonReader tries again without the earlier key, unless that is an alias.
                        throw StrictDeserializer.mismatch(context, "duplicate field " + field.getName());
                    }
                    seen.set(position);
                }
            }
        }
    }
}
