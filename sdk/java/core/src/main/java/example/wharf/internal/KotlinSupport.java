package example.wharf.internal;

import com.fasterxml.jackson.databind.AnnotationIntrospector;
import com.fasterxml.jackson.databind.Module;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.PropertyName;
import com.fasterxml.jackson.databind.introspect.Annotated;
import com.fasterxml.jackson.databind.introspect.AnnotatedField;
import com.fasterxml.jackson.databind.introspect.AnnotatedMember;
import com.fasterxml.jackson.databind.introspect.AnnotatedParameter;
import com.fasterxml.jackson.databind.introspect.AnnotationIntrospectorPair;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.introspect.NopAnnotationIntrospector;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * Reads Kotlin classes if Jackson's Kotlin module is on the class path.
 *
 * <p>Registering the module would rename keys, choose other constructors and box value classes, which breaks queued jobs and
 * workers of the previous release. So the application's mapper writes every value, and a copy of it reads them. The copy asks the
 * module about names and nullability, and adds only what the mapper lacks: the value of a flag such as {@code isActive}, whose key
 * is {@code active}, the names of parameters, and {@link KotlinDefaults}.
 */
final class KotlinSupport {
    private static final String MODULE = "com.fasterxml.jackson.module.kotlin.KotlinModule";

    private KotlinSupport() {}

    /** Returns the mapper itself if the module is not on the class path, or if the application has registered it. */
    static ObjectMapper readerFor(ObjectMapper plain) {
        if (hasModule(plain)) {
            return plain;
        }
        ObjectMapper kotlin;
        try {
            Object builder = Class.forName(MODULE + "$Builder").getConstructor().newInstance();
            kotlin = plain.copy().registerModule((Module)
                    builder.getClass().getMethod("build").invoke(builder));
        } catch (ReflectiveOperationException | LinkageError | IllegalStateException e) {
            return plain; // TypeCheck reports the classes that need the module.
        }
        ObjectMapper reader = plain.copy().registerModule(new KotlinDefaults(plain, kotlin));
        var config = reader.getDeserializationConfig();
        return reader.setConfig(config.with(new Names(plain, kotlin, config.getAnnotationIntrospector())));
    }

    static boolean hasModule(ObjectMapper mapper) {
        return mapper.getRegisteredModuleIds().contains(MODULE);
    }

    static boolean isKotlin(Class<?> type) {
        return Stream.of(type.getDeclaredAnnotations())
                .anyMatch(annotation -> annotation.annotationType().getName().equals("kotlin.Metadata"));
    }

    /** Returns the property that the mapper writes for a Kotlin class's flag. */
    private static Optional<BeanPropertyDefinition> flag(ObjectMapper mapper, Class<?> type, String getter) {
        return !getter.startsWith("is") || !isKotlin(type)
                ? Optional.empty()
                : mapper.getSerializationConfig().introspect(mapper.constructType(type)).findProperties().stream()
                        .filter(property -> property.hasGetter()
                                && property.getGetter().getName().equals(getter))
                        .findFirst();
    }

    private static final class Names extends AnnotationIntrospectorPair {
        private final ObjectMapper plain;
        private final ObjectMapper kotlin;

        Names(ObjectMapper plain, ObjectMapper kotlin, AnnotationIntrospector others) {
            super(others, NopAnnotationIntrospector.instance);
            this.plain = plain;
            this.kotlin = kotlin;
        }

        @Override
        public String findImplicitPropertyName(AnnotatedMember member) {
            String name = super.findImplicitPropertyName(member);
            Class<?> type = member.getDeclaringClass();
            if (name != null || !isKotlin(type)) {
                return name;
            } else if (member instanceof AnnotatedField field) {
                // A flag without a public setter is set through its field, like any other property.
                return flag(plain, type, field.getName())
                        .filter(property -> !property.hasField() && findNameForDeserialization(field) == null)
                        .map(BeanPropertyDefinition::getInternalName)
                        .orElse(null);
            }
            boolean needsNames = member instanceof AnnotatedParameter
                    && Stream.of(type.getDeclaredConstructors()).allMatch(each -> each.getParameterCount() > 0);
            return needsNames
                    ? kotlin.getDeserializationConfig()
                            .getAnnotationIntrospector()
                            .findImplicitPropertyName(member)
                    : null;
        }

        /** A flag's parameter and setter take its key with and without the prefix. */
        @Override
        public List<PropertyName> findPropertyAliases(Annotated annotated) {
            List<PropertyName> declared = super.findPropertyAliases(annotated);
            if (!(annotated instanceof AnnotatedMember member)) {
                return declared;
            }
            Class<?> type = member.getDeclaringClass();
            String getter = member instanceof AnnotatedParameter
                    ? Objects.requireNonNullElse(findImplicitPropertyName(member), "")
                    : member.getName().replaceFirst("^set(?=\\p{Lu})", "is");
            Optional<BeanPropertyDefinition> written = flag(plain, type, getter);
            if (written.isEmpty()) {
                return declared;
            }
            List<PropertyName> aliases = new ArrayList<>(declared == null ? List.of() : declared);
            aliases.add(written.get().getFullName());
            flag(kotlin, type, getter).ifPresent(property -> aliases.add(property.getFullName()));
            return aliases;
        }
    }
}
