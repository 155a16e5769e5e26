package io.palm;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.deser.std.DelegatingDeserializer;
import com.fasterxml.jackson.databind.util.ClassUtil;
import java.io.IOException;
import java.lang.reflect.Array;
import java.util.List;

/** Reads an array such as {@code int[]} as a list, because Jackson would convert its items without their strict deserializer. */
@SuppressWarnings("serial") // never serialized
final class PrimitiveArrayDeserializer extends DelegatingDeserializer {
    /** The deserializer of the list, with the field's annotations. Null before the field is known. */
    private final JsonDeserializer<?> list;

    PrimitiveArrayDeserializer(JsonDeserializer<?> standard, JsonDeserializer<?> list) {
        super(standard);
        this.list = list;
    }

    @Override
    protected JsonDeserializer<?> newDelegatingInstance(JsonDeserializer<?> standard) {
        return new PrimitiveArrayDeserializer(standard, list);
    }

    @Override
    public JsonDeserializer<?> createContextual(DeserializationContext context, BeanProperty property) throws JsonMappingException {
        JsonDeserializer<?> standard = context.handleSecondaryContextualization(_delegatee, property, context.constructType(handledType()));
        if (findFormatOverrides(context, property, handledType()).getShape() == JsonFormat.Shape.BINARY) {
            return standard;
        }
        JavaType type = context.getTypeFactory().constructCollectionType(List.class, ClassUtil.wrapperType(handledType().getComponentType()));
        return new PrimitiveArrayDeserializer(standard, context.findContextualValueDeserializer(type, property));
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) throws IOException {
        List<?> items = (List<?>) list.deserialize(parser, context);
        Object array = Array.newInstance(handledType().getComponentType(), items.size());
        for (int i = 0; i < items.size(); i++) {
            if (items.get(i) != null) { // an annotation allows the null, which leaves 0 or false
                Array.set(array, i, items.get(i));
            }
        }
        return array;
    }
}
