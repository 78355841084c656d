package example.wharf.internal;

import com.fasterxml.jackson.annotation.JsonBackReference;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.annotation.JsonDeserialize;
import com.fasterxml.jackson.databind.deser.AbstractDeserializer;
import com.fasterxml.jackson.databind.deser.BeanDeserializerBase;
import com.fasterxml.jackson.databind.deser.DefaultDeserializationContext;
import com.fasterxml.jackson.databind.deser.SettableBeanProperty;
import com.fasterxml.jackson.databind.deser.ValueInstantiator;
import com.fasterxml.jackson.databind.introspect.AnnotatedField;
import com.fasterxml.jackson.databind.introspect.AnnotatedMethod;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.PropertyWriter;
import com.fasterxml.jackson.databind.ser.std.BeanSerializerBase;
import com.fasterxml.jackson.databind.util.ClassUtil;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Executable;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;

/**
 * Finds the classes that Jackson would convert without an error, but not as their author means them. It inspects one type and
 * all that it contains, with the mapper's own serializers and deserializers.
 */
final class TypeCheck {
    private static final String JACKSON_3 = "tools.jackson.databind.annotation";
    private static final String JACKSON_2 = "com.fasterxml.jackson.databind.annotation";
    private static final String KOTLIN_MODULE = "com.fasterxml.jackson.module:jackson-module-kotlin";

    /** Why a value would not arrive as it was sent. */
    final Set<String> problems = new TreeSet<>();
    /** Why a value of another release or language might not. */
    final Set<String> warnings = new TreeSet<>();

    private final ObjectMapper mapper;
    private final ObjectMapper reading;
    private final DeserializationConfig config;
    private final Set<Class<?>> classes = new HashSet<>();
    private final Set<JavaType> seen = new HashSet<>();

    TypeCheck(ObjectMapper mapper, ObjectMapper reading, JavaType root) {
        this.mapper = mapper;
        this.reading = reading;
        this.config = reading.getDeserializationConfig();
        visit(root);
    }

    private void visit(JavaType type) {
        if (type == null || !seen.add(type)) {
            return;
        }
        visit(type.getKeyType());
        visit(type.getContentType());
        if (type.isContainerType() || type.isPrimitive() || ClassUtil.isJDKClass(type.getRawClass())) {
            return;
        }
        try {
            inspect(type);
        } catch (JsonMappingException | RuntimeException e) {
            // Jackson cannot read or write the class at all, and reports that for the value itself.
        }
    }

    private void inspect(JavaType type) throws JsonMappingException {
        Class<?> raw = type.getRawClass();
        if (classes.add(raw)) {
            checkAnnotations(raw);
        }
        BeanDescription description = config.introspect(type);
        boolean polymorphic = config.findTypeDeserializer(type) != null;
        if (polymorphic) {
            config.getSubtypeResolver()
                    .collectAndResolveSubtypesByTypeId(config, description.getClassInfo())
                    .forEach(subtype -> visit(mapper.constructType(subtype.getType())));
        }
        Object deserializer = ((DefaultDeserializationContext) reading.getDeserializationContext())
                .createDummyInstance(config)
                .findNonContextualValueDeserializer(type);
        // A property of such a type can have its own @JsonTypeInfo, or always be null.
        if (deserializer instanceof AbstractDeserializer && raw.isSealed() && !polymorphic && seen.size() == 1) {
            problems.add("the JSON of a " + raw.getName()
                    + " does not name its subtype; annotate the sealed type with @JsonTypeInfo(use = Id.NAME)");
        }
        if (deserializer instanceof BeanDeserializerBase bean
                && !bean.getValueInstantiator().canCreateUsingDelegate()) {
            List<SettableBeanProperty> read = new ArrayList<>();
            bean.properties().forEachRemaining(read::add);
            read.removeIf(property -> !comesFromJson(property));
            read.stream()
                    .filter(property -> property.getAnnotation(JsonDeserialize.class) == null)
                    .forEach(property -> visit(property.getType()));
            checkKeys(description, read);
            if (KotlinSupport.isKotlin(raw) && !KotlinSupport.hasModule(mapper)) {
                checkKotlin(description, bean.getValueInstantiator(), polymorphic);
            }
        }
    }

    private void checkKotlin(BeanDescription description, ValueInstantiator instantiator, boolean polymorphic)
            throws JsonMappingException {
        Class<?> raw = description.getBeanClass();
        if (!instantiator.canInstantiate() && !polymorphic) {
            problems.add("Jackson cannot create a " + raw.getName()
                    + "; replace a value class with its underlying type, and kotlin.time.Duration with java.time.Duration."
                    + " Another class needs a @JsonCreator, or the dependency " + KOTLIN_MODULE);
        }
        if (reading.equals(mapper)
                && KotlinDefaults.constructorFor(instantiator).isPresent()) {
            warnings.add("a missing key does not get its Kotlin default in " + raw.getName() + "; add the dependency "
                    + KOTLIN_MODULE);
        }
        // The getter of `val isAdmin: Int` is isAdmin(), which Jackson takes for one only if it returns a boolean.
        Set<String> known = declaredKeys(description);
        List<PropertyWriter> writers = writers(mapper, description.getType());
        writers.stream()
                .flatMap(writer -> Stream.ofNullable(writer.getMember()))
                .forEach(member -> known.add(member.getName()));
        for (AnnotatedField field : description.getClassInfo().fields()) {
            AnnotatedMethod getter = description.findMethod(field.getName(), new Class<?>[0]);
            if (field.getName().matches("is\\P{Ll}.*")
                    && !writers.isEmpty()
                    && !known.contains(field.getName())
                    && !field.isTransient()
                    && field.getRawType() != boolean.class
                    && field.getRawType() != Boolean.class
                    && getter != null
                    && !getter.hasAnnotation(JsonIgnore.class)) {
                problems.add(raw.getName() + " never writes its property " + field.getName()
                        + "; annotate it with @get:JsonProperty(\"" + field.getName() + "\") or @get:JsonIgnore");
            }
        }
    }

    /** Jackson itself supplies injected values, back references and the ids of objects. */
    private static boolean comesFromJson(SettableBeanProperty property) {
        return !property.isIgnorable()
                && property.getMember() != null
                && property.getInjectableValueId() == null
                && property.getAnnotation(JsonBackReference.class) == null;
    }

    /**
     * A key that is only written is normally derived, and one that is only read is normally an old name. A class with both
     * can be writing a value under one name and reading it under another, unless it declares either key as one-way.
     */
    private void checkKeys(BeanDescription description, List<SettableBeanProperty> read) throws JsonMappingException {
        List<PropertyWriter> writers = writers(mapper, description.getType());
        if (description.findAnySetterAccessor() != null
                || writers.stream()
                        .anyMatch(writer -> writer instanceof BeanPropertyWriter plain && plain.isUnwrapping())) {
            return;
        }
        Set<String> written = new HashSet<>();
        writers.forEach(writer -> written.add(writer.getName()));
        Set<String> unread = new TreeSet<>(written);
        Set<String> unwritten = new TreeSet<>();
        for (SettableBeanProperty property : read) {
            Set<String> keys = new HashSet<>(Set.of(property.getName()));
            property.findAliases(config).forEach(alias -> keys.add(alias.getSimpleName()));
            unread.removeAll(keys);
            JsonProperty named = property.getAnnotation(JsonProperty.class);
            if (keys.stream().noneMatch(written::contains)
                    && (named == null || named.access() != JsonProperty.Access.WRITE_ONLY)) {
                unwritten.add(property.getName());
            }
        }
        Set<String> declared = declaredKeys(description);
        read.stream()
                .flatMap(property -> Stream.ofNullable(property.getAnnotation(JsonTypeInfo.class)))
                .forEach(subtype -> declared.add(subtype.property()));
        unread.removeAll(declared);
        unwritten.removeAll(declared);
        if (!unread.isEmpty() && !unwritten.isEmpty()) {
            problems.add(description.getBeanClass().getName() + " writes the keys " + unread
                    + " that it cannot read, and reads the keys " + unwritten
                    + " that it never writes. "
                    + advice(description.getBeanClass(), unread.iterator().next()));
        }
    }

    /** Queued jobs have the written key, so no fix may make it unknown. */
    private String advice(Class<?> type, String written) {
        boolean kotlin = KotlinSupport.isKotlin(type);
        String derived = "If " + written + " is derived, mark its getter with @" + (kotlin ? "get:" : "")
                + "JsonProperty(access = READ_ONLY). ";
        if (kotlin && written.contains("-")) {
            String name = "JsonProperty(\"" + written.substring(0, written.indexOf('-')) + "\")";
            return derived + "If it holds a value class, annotate the property with @get:" + name
                    + ", a var also with @set:" + name + ", and for queued jobs with @get:JsonAlias(\"" + written
                    + "\")";
        }
        String name = "JsonProperty(\"" + written + "\")";
        return derived + "Otherwise keep that key, which queued jobs have: annotate "
                + (kotlin
                        ? "the property with @get:" + name + " and @param:" + name
                        : "its parameter or setter with @" + name)
                + (kotlin && reading.equals(mapper) && !KotlinSupport.hasModule(mapper)
                        ? ". For a flag such as isActive, it is enough to add Jackson 2's Kotlin module, "
                                + KOTLIN_MODULE
                        : "");
    }

    /** Returns the keys that the class ignores in either direction, and that of its subtype. */
    private Set<String> declaredKeys(BeanDescription description) {
        Set<String> keys = new HashSet<>();
        for (BeanDescription side :
                List.of(description, mapper.getSerializationConfig().introspect(description.getType()))) {
            var unused = side.findProperties(); // It collects the ignored names.
            keys.addAll(side.getIgnoredPropertyNames());
        }
        var ignored = config.getDefaultPropertyIgnorals(description.getBeanClass(), description.getClassInfo());
        if (ignored != null) {
            keys.addAll(ignored.getIgnored());
        }
        JsonTypeInfo subtype = description.getClassAnnotations().get(JsonTypeInfo.class);
        if (subtype != null) {
            keys.add(subtype.property());
        }
        return keys;
    }

    /** Returns the properties that the mapper writes, or none if the type has its own serializer. */
    static List<PropertyWriter> writers(ObjectMapper mapper, JavaType type) throws JsonMappingException {
        List<PropertyWriter> writers = new ArrayList<>();
        if (mapper.getSerializerProviderInstance().findValueSerializer(type) instanceof BeanSerializerBase bean) {
            bean.properties().forEachRemaining(writers::add);
        }
        return writers;
    }

    /** Jackson 3 shares only the package com.fasterxml.jackson.annotation with Jackson 2. */
    private void checkAnnotations(Class<?> type) {
        Stream.concat(Stream.of(type), ClassUtil.findRawSuperTypes(type, Object.class, false).stream())
                .filter(each -> !ClassUtil.isJDKClass(each))
                .flatMap(TypeCheck::elements)
                .forEach(element -> {
                    List<String> names = Stream.of(element.getDeclaredAnnotations())
                            .map(Annotation::annotationType)
                            .map(Class::getName)
                            .toList();
                    for (String name : names) {
                        String counterpart = name.replace(JACKSON_3, JACKSON_2);
                        if (!names.contains(counterpart)) {
                            problems.add(type.getName() + " has the Jackson 3 annotation @" + name
                                    + ", but the SDK uses Jackson 2; add @" + counterpart + " beside it");
                        }
                    }
                });
    }

    private static Stream<AnnotatedElement> elements(Class<?> type) {
        List<AnnotatedElement> elements = new ArrayList<>(List.of(type));
        elements.addAll(List.of(type.getDeclaredFields()));
        for (Executable[] group : List.<Executable[]>of(type.getDeclaredMethods(), type.getDeclaredConstructors())) {
            for (Executable executable : group) {
                elements.add(executable);
                elements.addAll(List.of(executable.getParameters()));
            }
        }
        return elements.stream();
    }
}
