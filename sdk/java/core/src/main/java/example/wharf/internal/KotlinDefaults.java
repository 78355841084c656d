package example.wharf.internal;

import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.deser.SettableBeanProperty;
import com.fasterxml.jackson.databind.deser.ValueInstantiator;
import com.fasterxml.jackson.databind.deser.impl.PropertyValueBuffer;
import com.fasterxml.jackson.databind.deser.std.StdValueInstantiator;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.PropertyWriter;
import java.io.IOException;
import java.lang.reflect.Constructor;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.stream.IntStream;

/**
 * Gives a constructor's parameter its Kotlin default if its key is missing. A key that the class itself can omit, as with
 * {@code @JsonInclude(NON_NULL)}, gets no default, because its absence stands for the value that was sent.
 */
final class KotlinDefaults extends SimpleModule {
    private final ObjectMapper plain;
    private final ObjectMapper kotlin;

    KotlinDefaults(ObjectMapper plain, ObjectMapper kotlin) {
        super("wharf-kotlin-defaults");
        this.plain = plain;
        this.kotlin = kotlin;
    }

    @Override
    public void setupModule(SetupContext context) {
        context.addValueInstantiators(this::withDefaults);
    }

    /**
     * Kotlin compiles defaults into a second constructor. After the same parameters, it takes one bit for each that is missing,
     * and a marker. It ignores the bit of a parameter without a default.
     */
    static Optional<Constructor<?>> constructorFor(ValueInstantiator instantiator) {
        if (instantiator.getWithArgsCreator() == null
                || !(instantiator.getWithArgsCreator().getMember() instanceof Constructor<?> creator)) {
            return Optional.empty();
        }
        List<Class<?>> expected = new ArrayList<>(List.of(creator.getParameterTypes()));
        expected.addAll(Collections.nCopies(masks(creator.getParameterCount()), int.class));
        List<Constructor<?>> all = List.of(creator.getDeclaringClass().getDeclaredConstructors());
        if (all.stream().anyMatch(each -> List.of(each.getParameterTypes()).equals(expected))) {
            return Optional.empty(); // With a marker, it is Kotlin's accessor for that private constructor.
        }
        return all.stream()
                .filter(each -> each.getParameterCount() == expected.size() + 1
                        && List.of(each.getParameterTypes())
                                .subList(0, expected.size())
                                .equals(expected)
                        && each.getParameterTypes()[expected.size()]
                                .getSimpleName()
                                .equals("DefaultConstructorMarker"))
                .findFirst();
    }

    private static int masks(int parameters) {
        return (parameters + Integer.SIZE - 1) / Integer.SIZE;
    }

    private ValueInstantiator withDefaults(
            DeserializationConfig config, BeanDescription bean, ValueInstantiator found) {
        Optional<Constructor<?>> constructor = constructorFor(found).filter(Constructor::trySetAccessible);
        if (constructor.isEmpty() || found.getClass() != StdValueInstantiator.class) {
            return found;
        }
        Set<String> omitted = omittedKeys(bean.getType());
        SettableBeanProperty[] parameters = found.getFromObjectArguments(config);
        int[] defaulted = IntStream.range(0, parameters.length)
                .filter(index -> parameters[index].getInjectableValueId() == null
                        && !omitted.contains(parameters[index].getName())
                        && parameters[index].findAliases(config).stream()
                                .noneMatch(alias -> omitted.contains(alias.getSimpleName())))
                .toArray();
        return new Instantiator((StdValueInstantiator) found, constructor.get(), defaulted);
    }

    /** Returns the keys that the class leaves out for some value. */
    private Set<String> omittedKeys(JavaType type) {
        Set<String> keys = new HashSet<>();
        try {
            for (PropertyWriter each : TypeCheck.writers(plain, type)) {
                if (each instanceof BeanPropertyWriter writer
                        && (new Inclusion(writer).omitsValues()
                                || (writer.willSuppressNulls() && isNullable(writer)))) {
                    keys.add(writer.getName());
                }
            }
        } catch (JsonMappingException e) {
            // A class that cannot be written omits nothing.
        }
        return keys;
    }

    private boolean isNullable(BeanPropertyWriter writer) {
        var introspector = kotlin.getSerializationConfig().getAnnotationIntrospector();
        return !writer.getType().isPrimitive()
                && !Boolean.TRUE.equals(introspector.hasRequiredMarker(writer.getMember()));
    }

    /** Jackson shows a property's resolved inclusion rule only to subclasses. */
    private static final class Inclusion extends BeanPropertyWriter {
        Inclusion(BeanPropertyWriter writer) {
            super(writer);
        }

        boolean omitsValues() {
            return _suppressableValue != null;
        }
    }

    private static final class Instantiator extends StdValueInstantiator {
        private final Constructor<?> constructor;
        /** The indexes of the parameters that may get their default. */
        private final int[] defaulted;

        Instantiator(StdValueInstantiator standard, Constructor<?> constructor, int[] defaulted) {
            super(standard);
            this.constructor = constructor;
            this.defaulted = defaulted;
        }

        @Override
        public Object createFromObjectWith(
                DeserializationContext context, SettableBeanProperty[] parameters, PropertyValueBuffer buffer)
                throws IOException {
            int[] missing = new int[masks(parameters.length)];
            for (int index : defaulted) {
                if (!buffer.hasParameter(parameters[index])) {
                    missing[index / Integer.SIZE] |= 1 << (index % Integer.SIZE);
                }
            }
            Object[] arguments = Arrays.copyOf(buffer.getParameters(parameters), constructor.getParameterCount());
            for (int mask = 0; mask < missing.length; mask++) {
                arguments[parameters.length + mask] = missing[mask];
            }
            try {
                return constructor.newInstance(arguments);
            } catch (ReflectiveOperationException e) {
                return context.handleInstantiationProblem(getValueClass(), arguments, rewrapCtorProblem(context, e));
            }
        }
    }
}
