package example.wharf.internal;

import com.fasterxml.jackson.databind.AnnotationIntrospector;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.Module;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.PropertyName;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.introspect.Annotated;
import com.fasterxml.jackson.databind.introspect.AnnotatedMember;
import com.fasterxml.jackson.databind.introspect.AnnotationIntrospectorPair;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.introspect.NopAnnotationIntrospector;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * Adds Jackson's Kotlin module to a mapper, so that defaults apply and constructors get their values.
 *
 * <p>The module would rename the key of a flag {@code isActive} from {@code active} to {@code isActive}. Queued jobs and other
 * languages depend on the key, so it stays what the mapper writes without the module. Both are read.
 */
final class KotlinSupport {
    private static final String MODULE = "com.fasterxml.jackson.module.kotlin.KotlinModule";

    private KotlinSupport() {}

    /** Returns a copy with the module, unless that is not on the class path or the application has registered it. */
    static ObjectMapper addTo(ObjectMapper plain) {
        if (hasModule(plain)) {
            return plain;
        }
        ObjectMapper mapper;
        try {
            Object builder = Class.forName(MODULE + "$Builder").getConstructor().newInstance();
            mapper = plain.copy().registerModule((Module)
                    builder.getClass().getMethod("build").invoke(builder));
        } catch (ReflectiveOperationException | LinkageError | IllegalStateException e) {
            return plain; // TypeCheck reports the classes that need the module.
        }
        var reading = mapper.getDeserializationConfig();
        return mapper.setConfig(reading.with(new FlagAliases(plain, reading.getAnnotationIntrospector())))
                .registerModule(new SimpleModule("wharf-kotlin-flags").setSerializerModifier(new FlagKeys(plain)));
    }

    private static boolean hasModule(ObjectMapper mapper) {
        return mapper.getRegisteredModuleIds().contains(MODULE);
    }

    /** Kotlin applies defaults in a second constructor, which takes a bit mask and a marker. */
    static boolean losesDefaults(ObjectMapper mapper, Class<?> type) {
        return !hasModule(mapper)
                && Stream.of(type.getDeclaredConstructors())
                        .map(constructor -> List.of(constructor.getParameterTypes()))
                        .anyMatch(types -> types.size() > 2
                                && types.get(types.size() - 2) == int.class
                                && types.get(types.size() - 1).getSimpleName().equals("DefaultConstructorMarker"));
    }

    /** Returns the key that the mapper without the module writes for a Kotlin class's flag. */
    private static Optional<String> plainKey(ObjectMapper plain, Class<?> type, String getter) {
        boolean kotlin = Stream.of(type.getAnnotations())
                .anyMatch(annotation -> annotation.annotationType().getName().equals("kotlin.Metadata"));
        return !kotlin || !getter.startsWith("is")
                ? Optional.empty()
                : plain.getSerializationConfig().introspect(plain.constructType(type)).findProperties().stream()
                        .filter(property -> property.hasGetter()
                                && property.getGetter().getName().equals(getter))
                        .map(BeanPropertyDefinition::getName)
                        .findFirst();
    }

    private static final class FlagKeys extends BeanSerializerModifier {
        private final ObjectMapper plain;

        FlagKeys(ObjectMapper plain) {
            this.plain = plain;
        }

        @Override
        public List<BeanPropertyWriter> changeProperties(
                SerializationConfig config, BeanDescription bean, List<BeanPropertyWriter> writers) {
            writers.replaceAll(writer -> writer.getMember() == null
                            || config.getAnnotationIntrospector().findNameForSerialization(writer.getMember()) != null
                    ? writer
                    : plainKey(plain, bean.getBeanClass(), writer.getMember().getName())
                            .<BeanPropertyWriter>map(
                                    key -> new BeanPropertyWriter(writer, PropertyName.construct(key)) {})
                            .orElse(writer));
            return writers;
        }
    }

    private static final class FlagAliases extends AnnotationIntrospectorPair {
        private final ObjectMapper plain;

        FlagAliases(ObjectMapper plain, AnnotationIntrospector others) {
            super(others, NopAnnotationIntrospector.instance);
            this.plain = plain;
        }

        @Override
        public List<PropertyName> findPropertyAliases(Annotated annotated) {
            List<PropertyName> declared = super.findPropertyAliases(annotated);
            if (!(annotated instanceof AnnotatedMember member)) {
                return declared;
            }
            // It is a constructor's parameter, a field or a setter.
            String getter = Objects.requireNonNullElse(findImplicitPropertyName(member), member.getName())
                    .replaceFirst("^set(?=\\p{Lu})", "is");
            List<PropertyName> aliases = new ArrayList<>(declared == null ? List.of() : declared);
            plainKey(plain, member.getDeclaringClass(), getter)
                    .map(PropertyName::construct)
                    .ifPresent(aliases::add);
            return aliases;
        }
    }
}
