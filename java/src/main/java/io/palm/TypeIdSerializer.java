package io.palm;

import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.Module;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.jsontype.TypeSerializer;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import com.fasterxml.jackson.databind.ser.ContextualSerializer;
import com.fasterxml.jackson.databind.ser.PropertyWriter;
import com.fasterxml.jackson.databind.ser.ResolvableSerializer;
import com.fasterxml.jackson.databind.ser.std.BeanSerializerBase;
import com.fasterxml.jackson.databind.util.NameTransformer;
import java.io.IOException;
import java.util.Iterator;

/**
 * Writes the type id of a class with {@code @JsonTypeInfo} wherever a value of it occurs. Jackson decides that by the
 * declared type, so it would omit the ids in a payload such as {@code List.of(cat, dog)}, whose item type is erased.
 */
final class TypeIdSerializer extends JsonSerializer<Object> implements ContextualSerializer, ResolvableSerializer {
    private final JavaType type;
    private final JsonSerializer<Object> standard;
    private volatile TypeSerializer typeId;

    @SuppressWarnings("unchecked") // it only gets values of its type
    private TypeIdSerializer(JavaType type, JsonSerializer<?> standard) {
        this.type = type;
        this.standard = (JsonSerializer<Object>) standard;
    }

    /** Returns a module that applies this serializer to every class with {@code @JsonTypeInfo}. */
    @SuppressWarnings("serial") // never serialized
    static Module newModule() {
        return new SimpleModule("palm-type-ids").setSerializerModifier(new BeanSerializerModifier() {
            @Override
            public JsonSerializer<?> modifySerializer(SerializationConfig config, BeanDescription bean, JsonSerializer<?> serializer) {
                JsonTypeInfo typing = bean.getClassAnnotations().get(JsonTypeInfo.class);
                boolean hasTypeId = typing != null && typing.use() != JsonTypeInfo.Id.NONE && serializer instanceof BeanSerializerBase;
                return hasTypeId ? new TypeIdSerializer(bean.getType(), serializer) : serializer;
            }
        });
    }

    @Override
    public void serialize(Object value, JsonGenerator generator, SerializerProvider provider) throws IOException {
        if (typeId == null) {
            typeId = provider.findTypeSerializer(type);
        }
        standard.serializeWithType(value, generator, provider, typeId);
    }

    @Override
    public void serializeWithType(Object value, JsonGenerator generator, SerializerProvider provider, TypeSerializer declared) throws IOException {
        standard.serializeWithType(value, generator, provider, declared);
    }

    @Override
    public JsonSerializer<?> createContextual(SerializerProvider provider, BeanProperty property) throws JsonMappingException {
        JsonSerializer<?> contextual = provider.handleSecondaryContextualization(standard, property);
        return property != null && property.getAnnotation(JsonTypeInfo.class) != null ? contextual : new TypeIdSerializer(type, contextual);
    }

    @Override
    public void resolve(SerializerProvider provider) throws JsonMappingException {
        if (standard instanceof ResolvableSerializer resolvable) {
            resolvable.resolve(provider);
        }
    }

    @Override
    public JsonSerializer<Object> unwrappingSerializer(NameTransformer names) {
        return standard.unwrappingSerializer(names);
    }

    @Override
    public boolean usesObjectId() {
        return standard.usesObjectId();
    }

    @Override
    public Iterator<PropertyWriter> properties() {
        return standard.properties();
    }
}
