package io.palm;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonIdentityInfo;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.deser.AbstractDeserializer;
import com.fasterxml.jackson.databind.deser.BeanDeserializer;
import com.fasterxml.jackson.databind.deser.BeanDeserializerModifier;
import com.fasterxml.jackson.databind.deser.DefaultDeserializationContext;
import com.fasterxml.jackson.databind.deser.SettableBeanProperty;
import com.fasterxml.jackson.databind.deser.ValueInstantiator;
import com.fasterxml.jackson.databind.deser.std.DelegatingDeserializer;
import com.fasterxml.jackson.databind.exc.InvalidDefinitionException;
import com.fasterxml.jackson.databind.exc.MismatchedInputException;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.type.ArrayType;
import com.fasterxml.jackson.databind.type.CollectionType;
import com.fasterxml.jackson.databind.type.MapType;
import com.fasterxml.jackson.databind.type.ReferenceType;
import com.fasterxml.jackson.databind.util.AccessPattern;
import com.fasterxml.jackson.databind.util.ClassUtil;
import com.fasterxml.jackson.databind.util.NameTransformer;
import java.io.IOException;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;

/** Wraps one of Jackson's deserializers, to reject a null or a missing field that the type does not allow. */
@SuppressWarnings("serial") // never serialized
final class StrictDeserializer extends DelegatingDeserializer {
    private final BeanDescription description;
    /** The field that holds the value or a collection of them, or null at the top level. */
    private final BeanProperty owner;
    private final boolean allowsNull;
    /** Whether {@code @JsonFormat} makes this an enum that is written as its index. */
    private final boolean isIndexed;
    /** Created on first use, because the fields of a recursive type are not known before. */
    private volatile RequiredFields required;

    private StrictDeserializer(JsonDeserializer<?> standard, BeanDescription description, BeanProperty owner, boolean allowsNull, boolean isIndexed) {
        super(standard);
        this.description = description;
        this.owner = owner;
        this.allowsNull = allowsNull;
        this.isIndexed = isIndexed;
    }

    static JsonMappingException mismatch(DeserializationContext context, String problem) {
        return JsonMappingException.from(context.getParser(), problem);
    }

    static JsonMappingException mismatch(DeserializationContext context, String expected, JsonToken actual) {
        return mismatch(context, "expected " + expected + ", got " + describe(actual));
    }

    static String describe(JsonToken token) {
        return switch (token) {
            case START_OBJECT, FIELD_NAME, END_OBJECT -> "an object";
            case START_ARRAY -> "an array";
            case VALUE_STRING -> "a string";
            default -> token.isNumeric() ? "a number" : token.asString();
        };
    }

    @Override
    protected JsonDeserializer<?> newDelegatingInstance(JsonDeserializer<?> standard) {
        return new StrictDeserializer(standard, description, owner, allowsNull, isIndexed);
    }

    @Override
    public JsonDeserializer<?> createContextual(DeserializationContext context, BeanProperty property) throws JsonMappingException {
        JavaType declared = context.getContextualType() == null ? description.getType() : context.getContextualType();
        checkCanCreate(property);
        boolean isNullable = false;
        if (property != null && property.getMember() != null) {
            // The types also differ if a converter reads the field's value as another type.
            boolean isItem = property.getType().getContentType() != null && !property.getType().equals(declared);
            isNullable = isItem ? RequiredFields.hasNullableItems(property) : RequiredFields.isNullable(property);
        }
        boolean hasIndexShape = false;
        if (handledType().isEnum()) {
            JsonFormat.Value format = findFormatOverrides(context, property, handledType());
            hasIndexShape = isIndexShape(format) || isIndexShape(JsonFormat.Value.from(description.getClassAnnotations().get(JsonFormat.class)));
            isNullable |= Boolean.TRUE.equals(format.getFeature(JsonFormat.Feature.READ_UNKNOWN_ENUM_VALUES_AS_NULL));
        }
        JsonDeserializer<?> standard = context.handleSecondaryContextualization(_delegatee, property, declared);
        return new StrictDeserializer(standard, description, property, isNullable, hasIndexShape);
    }

    @Override
    @SuppressWarnings("unchecked") // every deserializer returns an Object
    public JsonDeserializer<Object> unwrappingDeserializer(NameTransformer names) {
        JsonDeserializer<?> unwrapping = _delegatee.unwrappingDeserializer(names);
        return unwrapping == _delegatee ? this : (JsonDeserializer<Object>) newDelegatingInstance(unwrapping);
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) throws IOException {
        JsonToken first = parser.currentToken();
        boolean isObject = first == JsonToken.START_OBJECT || first == JsonToken.FIELD_NAME || first == JsonToken.END_OBJECT;
        if (_delegatee instanceof BeanDeserializer bean && isObject) {
            if (required == null) {
                required = new RequiredFields(bean, description, owner, context);
            }
            return required.read(parser, context);
        }
        boolean isEnumName = first == JsonToken.VALUE_STRING && handledType().isEnum();
        if (isEnumName && !parser.getText().equals(parser.getText().trim())) { // Jackson would trim it
            throw mismatch(context, "expected " + expected());
        }
        try {
            Object value = _delegatee.deserialize(parser, isIndexed ? allowingIndexes(parser, context) : context);
            return value == null ? getNullValue(context) : value;
        } catch (MismatchedInputException | InvalidDefinitionException error) { // the latter for a string in place of a nested array
            if (!error.getPath().isEmpty() || error instanceof InvalidDefinitionException && !first.isScalarValue()) {
                throw error;
            }
            throw isEnumName ? mismatch(context, "expected " + expected()) : mismatch(context, expected(), first);
        }
    }

    @Override
    public Object getNullValue(DeserializationContext context) throws JsonMappingException {
        if (handledType() == Optional.class) {
            return Optional.empty();
        } else if (allowsNull || canHoldNull()) {
            return _delegatee.getNullValue(context);
        }
        throw mismatch(context, expected(), JsonToken.VALUE_NULL);
    }

    @Override
    public AccessPattern getNullAccessPattern() {
        return AccessPattern.DYNAMIC;
    }

    @Override
    public Object getAbsentValue(DeserializationContext context) throws JsonMappingException {
        return handledType() == Optional.class ? Optional.empty() : _delegatee.getAbsentValue(context);
    }

    @Override
    public Class<?> handledType() {
        return description.getBeanClass();
    }

    private boolean canHoldNull() {
        Class<?> type = handledType();
        return description.getType().isReferenceType() || RequiredFields.isOptional(type) || type == Object.class || JsonNode.class.isAssignableFrom(type);
    }

    private static boolean isIndexShape(JsonFormat.Value format) {
        return format.getShape().isNumeric() || format.getShape() == JsonFormat.Shape.ARRAY;
    }

    /** Jackson applies FAIL_ON_NUMBERS_FOR_ENUMS even to an enum that it writes as a number. */
    private static DeserializationContext allowingIndexes(JsonParser parser, DeserializationContext context) {
        DeserializationConfig config = context.getConfig().without(DeserializationFeature.FAIL_ON_NUMBERS_FOR_ENUMS);
        return ((DefaultDeserializationContext) context).createInstance(config, parser, null);
    }

    private String expected() {
        Class<?> type = handledType().isPrimitive() ? ClassUtil.wrapperType(handledType()) : handledType();
        for (JsonScalar<?> scalar : JsonScalar.ALL) {
            if (scalar.type() == type) {
                return scalar.expected();
            }
        }
        if (type.isEnum()) {
            return "one of " + Arrays.stream(type.getEnumConstants()).map(constant -> Json.write(constant).replace("\"", "")).toList();
        } else if (description.getType().isMapLikeType() || _delegatee instanceof BeanDeserializer) {
            return "an object";
        }
        return description.getType().isContainerType() ? "an array" : "a valid " + type.getSimpleName();
    }

    /** Reports now what Jackson would report for every payload. */
    private void checkCanCreate(BeanProperty property) {
        boolean lacksConstructor = _delegatee instanceof AbstractDeserializer
            || _delegatee instanceof BeanDeserializer bean && !canInstantiate(bean.getValueInstantiator());
        boolean namesAnotherClass = List.of(JsonTypeInfo.class, JsonIdentityInfo.class).stream()
            .anyMatch(annotation -> description.getClassAnnotations().has(annotation) || property != null && property.getAnnotation(annotation) != null);
        boolean isIgnored = property instanceof SettableBeanProperty field && field.getMember() != null && !RequiredFields.isRead(field);
        if (lacksConstructor && !namesAnotherClass && !isIgnored) {
            throw new IllegalArgumentException("PALM cannot create a " + handledType().getTypeName()
                + ": it needs a constructor without parameters or with @JsonCreator, or @JsonTypeInfo if it is abstract");
        }
    }

    private static boolean canInstantiate(ValueInstantiator instantiator) {
        return instantiator.canInstantiate() || instantiator.canCreateFromBigInteger() || instantiator.canCreateFromBigDecimal();
    }

    /** Applies the wrapper to every type. */
    static final class Modifier extends BeanDeserializerModifier {
        @Override
        public List<BeanPropertyDefinition> updateProperties(DeserializationConfig config, BeanDescription bean, List<BeanPropertyDefinition> properties) {
            JsonModule.checkIsBean(bean.getType());
            return properties;
        }

        @Override
        public JsonDeserializer<?> modifyDeserializer(DeserializationConfig config, BeanDescription bean, JsonDeserializer<?> standard) {
            return new StrictDeserializer(standard, bean, null, false, false);
        }

        @Override
        public JsonDeserializer<?> modifyEnumDeserializer(DeserializationConfig config, JavaType type, BeanDescription bean, JsonDeserializer<?> standard) {
            return modifyDeserializer(config, bean, standard);
        }

        @Override
        public JsonDeserializer<?> modifyMapDeserializer(DeserializationConfig config, MapType type, BeanDescription bean, JsonDeserializer<?> standard) {
            return modifyDeserializer(config, bean, standard);
        }

        @Override
        public JsonDeserializer<?> modifyReferenceDeserializer(
                DeserializationConfig config, ReferenceType type, BeanDescription bean, JsonDeserializer<?> standard) {
            return modifyDeserializer(config, bean, standard);
        }

        @Override
        public JsonDeserializer<?> modifyCollectionDeserializer(
                DeserializationConfig config, CollectionType type, BeanDescription bean, JsonDeserializer<?> standard) {
            return modifyDeserializer(config, bean, standard);
        }

        @Override
        public JsonDeserializer<?> modifyArrayDeserializer(DeserializationConfig config, ArrayType type, BeanDescription bean, JsonDeserializer<?> standard) {
            Class<?> item = type.getContentType().getRawClass();
            boolean needsList = item.isPrimitive() && item != byte.class && item != char.class;
            return modifyDeserializer(config, bean, needsList ? new PrimitiveArrayDeserializer(standard, null) : standard);
        }
    }
}
