package io.palm;

import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.Module;
import com.fasterxml.jackson.databind.PropertyName;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.annotation.JsonPOJOBuilder;
import com.fasterxml.jackson.databind.deser.BeanDeserializerModifier;
import com.fasterxml.jackson.databind.introspect.Annotated;
import com.fasterxml.jackson.databind.introspect.AnnotatedClass;
import com.fasterxml.jackson.databind.introspect.AnnotatedMember;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.introspect.NopAnnotationIntrospector;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import com.fasterxml.jackson.databind.util.ClassUtil;
import java.lang.annotation.Annotation;
import java.util.List;

/**
 * Refuses the types and annotations of Jackson 3, which Spring Boot 4 brings. Jackson 2 would take its JsonNode for a bean,
 * and ignore an annotation that masks a field. They cannot be translated, because they refer to Jackson 3's serializers.
 *
 * <p>Jackson 2 asks this introspector about each class and property that it is going to write or read. A field that it
 * ignores is therefore never refused. Both versions share the package {@code com.fasterxml.jackson.annotation}.
 */
@SuppressWarnings("serial") // never serialized
final class Jackson3 extends NopAnnotationIntrospector {
    private static final String PACKAGE = "tools.jackson.";
    private static final String OLD_PACKAGE = "com.fasterxml.jackson.";
    private static final String ANNOTATIONS = "databind.annotation.";
    private static final List<String> FOR_WRITING =
        List.of("JsonSerialize", "JsonAppend", "JsonNaming", "EnumNaming", "JsonTypeResolver", "JsonTypeIdResolver");
    private static final List<String> FOR_READING =
        List.of("JsonDeserialize", "JsonValueInstantiator", "JsonNaming", "EnumNaming", "JsonTypeResolver", "JsonTypeIdResolver");

    /** Whether a class can refer to Jackson 3. A failed search for a class is slow, so it is done once. */
    private static final ClassValue<Boolean> SEES_JACKSON_3 = new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
            return findAnnotation(PACKAGE, "JsonSerialize", type) != null;
        }
    };

    /** Not an IllegalArgumentException, which Jackson would replace with its own, and which would stop a whole server. */
    static final class Refused extends RuntimeException {
        Refused(String text) {
            super(text);
        }
    }

    /** Returns a module that refuses Jackson 3, except for the types that the mapper has its own serializers for. */
    static Module newModule() {
        SimpleModule module = new SimpleModule("palm-jackson-3") {
            @Override
            public void setupModule(SetupContext context) {
                super.setupModule(context);
                context.appendAnnotationIntrospector(new Jackson3());
            }
        };
        module.setSerializerModifier(new BeanSerializerModifier() {
            @Override
            public List<BeanPropertyWriter> changeProperties(SerializationConfig config, BeanDescription bean, List<BeanPropertyWriter> properties) {
                checkType(bean.getType());
                return properties;
            }
        });
        return module.setDeserializerModifier(new BeanDeserializerModifier() {
            @Override
            public List<BeanPropertyDefinition> updateProperties(DeserializationConfig config, BeanDescription bean, List<BeanPropertyDefinition> properties) {
                checkType(bean.getType());
                return properties;
            }
        });
    }

    /** Even a private field is a property if it has this annotation, so make Jackson 2 ask for its serializer. */
    @Override
    public PropertyName findNameForSerialization(Annotated member) {
        return has(member, PACKAGE, "JsonSerialize") ? PropertyName.USE_DEFAULT : null;
    }

    @Override
    public PropertyName findNameForDeserialization(Annotated member) {
        return has(member, PACKAGE, "JsonDeserialize") ? PropertyName.USE_DEFAULT : null;
    }

    @Override
    public Object findSerializer(Annotated annotated) {
        checkAnnotations(annotated, FOR_WRITING);
        return null;
    }

    @Override
    public Object findKeySerializer(Annotated annotated) {
        return findSerializer(annotated);
    }

    @Override
    public Object findDeserializer(Annotated annotated) {
        checkAnnotations(annotated, FOR_READING);
        return null;
    }

    @Override
    public Object findKeyDeserializer(Annotated annotated) {
        return findDeserializer(annotated);
    }

    @Override
    public JsonPOJOBuilder.Value findPOJOBuilderConfig(AnnotatedClass builder) {
        checkAnnotations(builder, List.of("JsonPOJOBuilder"));
        checkAnnotations(builder, FOR_READING);
        return null;
    }

    private static void checkType(JavaType type) {
        for (Class<?> parent : ClassUtil.findRawSuperTypes(type.getRawClass(), null, true)) {
            if (parent.getName().startsWith(PACKAGE)) {
                throw new Refused("PALM uses Jackson 2, and has no encoding for Jackson 3's " + parent.getName()
                    + ": use a record, a Map, or the class from " + OLD_PACKAGE + "databind");
            }
        }
    }

    /** An application that needs Jackson 3's annotation elsewhere can put Jackson 2's next to it. */
    private static void checkAnnotations(Annotated annotated, List<String> names) {
        for (String name : names) {
            if (has(annotated, PACKAGE, name) && !has(annotated, OLD_PACKAGE, name)) {
                String place = annotated instanceof AnnotatedMember member ? member.getFullName() : annotated.getName();
                throw new Refused("PALM uses Jackson 2, which would ignore Jackson 3's @" + name + " on " + place
                    + ": add @" + OLD_PACKAGE + ANNOTATIONS + name + " there");
            }
        }
    }

    private static boolean has(Annotated annotated, String root, String name) {
        Class<?> owner = annotated instanceof AnnotatedMember member ? member.getDeclaringClass() : annotated.getRawType();
        if (owner == null || !SEES_JACKSON_3.get(owner)) {
            return false;
        }
        Class<? extends Annotation> annotation = findAnnotation(root, name, owner);
        return annotation != null && annotated.hasAnnotation(annotation);
    }

    private static Class<? extends Annotation> findAnnotation(String root, String name, Class<?> owner) {
        try {
            return Class.forName(root + ANNOTATIONS + name, false, owner.getClassLoader()).asSubclass(Annotation.class);
        } catch (ClassNotFoundException absent) {
            return null;
        }
    }
}
