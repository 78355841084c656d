package example.wharf.internal;

import com.fasterxml.jackson.core.JsonParseException;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.MapperFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.deser.DeserializationProblemHandler;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.node.TextNode;
import com.fasterxml.jackson.datatype.jdk8.Jdk8Module;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import com.fasterxml.jackson.module.paramnames.ParameterNamesModule;
import com.google.protobuf.ByteString;
import com.google.protobuf.UnsafeByteOperations;
import java.io.IOException;
import java.lang.reflect.Type;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Converts values as the other SDKs do: a byte array stays as it is, a string is text, null is empty, and anything else is
 * JSON. The type of a decoded value comes only from the caller.
 */
public final class Codec {
    private static final Logger LOG = LoggerFactory.getLogger("example.wharf.WharfClient");

    private final ObjectMapper mapper;
    private final ObjectMapper reading;
    private final ObjectReader lenient;
    private final ObjectReader strict;
    private final Set<JavaType> checked = ConcurrentHashMap.newKeySet();
    private final Set<String> logged = ConcurrentHashMap.newKeySet();

    public Codec(ObjectMapper mapper) {
        this.mapper = mapper;
        this.reading = KotlinSupport.readerFor(mapper);
        this.lenient = reading.reader()
                .with(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
                .without(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
        this.strict =
                lenient.with(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES).withHandler(new DerivedKeys(mapper));
    }

    /** Returns a mapper that writes times as ISO 8601, and does not round a fraction to an integer. */
    public static ObjectMapper newMapper() {
        return JsonMapper.builder()
                .addModules(new JavaTimeModule(), new Jdk8Module(), new ParameterNamesModule(), new SealedTypes())
                .disable(MapperFeature.USE_GETTERS_AS_SETTERS) // A getter may return a derived, immutable collection.
                .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
                .disable(
                        DeserializationFeature.ACCEPT_FLOAT_AS_INT,
                        DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
                .build();
    }

    public JavaType type(Type type) {
        return mapper.constructType(type);
    }

    /** Throws IllegalArgumentException if a handler's payload of this type would not arrive as it was sent. */
    public void checkPayload(JavaType type) {
        TypeCheck check = new TypeCheck(mapper, reading, type);
        if (!check.problems.isEmpty()) {
            throw new IllegalArgumentException(String.join("; ", check.problems));
        }
        warnOnce(type);
    }

    /** Other types first appear while the application runs, when it is too late to refuse them. */
    private void warnOnce(JavaType type) {
        if (!checked.contains(type) && checked.add(type)) {
            TypeCheck check = new TypeCheck(mapper, reading, type);
            Stream.concat(check.problems.stream(), check.warnings.stream())
                    .filter(logged::add)
                    .forEach(LOG::warn);
        }
    }

    public Content encode(Object value) {
        if (value == null) {
            return Content.EMPTY;
        } else if (value instanceof byte[] bytes) {
            return new Content(ByteString.copyFrom(bytes), "");
        } else if (value instanceof String text) {
            return new Content(ByteString.copyFromUtf8(text), "text/plain; charset=utf-8");
        }
        warnOnce(type(value.getClass()));
        try {
            return new Content(UnsafeByteOperations.unsafeWrap(mapper.writeValueAsBytes(value)), Content.JSON);
        } catch (JsonProcessingException e) {
            throw new IllegalArgumentException(
                    "cannot encode a " + value.getClass().getName() + " as JSON: " + e.getOriginalMessage(), e);
        }
    }

    /** Decodes content of any type as JSON if the type needs that. Empty content is then null. */
    @SuppressWarnings({"unchecked", "TypeParameterUnusedInFormals"})
    public <T> T decode(Content content, JavaType type, boolean rejectUnknownKeys) throws IOException {
        ByteString data = content.data();
        boolean untyped = type.isJavaLangObject() && !content.isJson();
        if (type.hasRawClass(byte[].class) || (untyped && !content.isText() && !data.isEmpty())) {
            return (T) data.toByteArray();
        } else if (type.hasRawClass(Void.class) || (data.isEmpty() && !content.isText())) {
            return null;
        } else if (untyped || (type.hasRawClass(String.class) && !content.isJson())) {
            return (T) data.toStringUtf8();
        }
        warnOnce(type);
        ObjectReader reader = (rejectUnknownKeys ? strict : lenient).forType(type);
        try {
            return reader.readValue(data.toByteArray());
        } catch (JsonParseException e) {
            if (!content.isText() || type.isRecordType() || type.isContainerType()) {
                throw e;
            }
            return reader.readValue(TextNode.valueOf(data.toStringUtf8())); // An enum or a time takes plain text too.
        }
    }

    /** Returns those of the keys for which the type has a primitive property, which cannot show that its key is missing. */
    public List<String> primitiveProperties(JavaType type, Collection<String> keys) {
        return reading.getDeserializationConfig().introspect(type).findProperties().stream()
                .filter(property -> property.getRawPrimaryType().isPrimitive() && keys.contains(property.getName()))
                .map(BeanPropertyDefinition::getName)
                .toList();
    }

    /** Skips the keys that a class writes but cannot read, such as that of a getter without a field. */
    private static final class DerivedKeys extends DeserializationProblemHandler {
        private final ObjectMapper mapper;
        private final Map<Class<?>, Set<String>> written = new ConcurrentHashMap<>();

        DerivedKeys(ObjectMapper mapper) {
            this.mapper = mapper;
        }

        @Override
        public boolean handleUnknownProperty(
                DeserializationContext context,
                JsonParser parser,
                JsonDeserializer<?> deserializer,
                Object beanOrClass,
                String key)
                throws IOException {
            Class<?> type = beanOrClass instanceof Class<?> given ? given : beanOrClass.getClass();
            if (!written.computeIfAbsent(type, this::writtenKeys).contains(key)) {
                return false;
            }
            parser.skipChildren();
            return true;
        }

        private Set<String> writtenKeys(Class<?> type) {
            JavaType bean = mapper.constructType(type);
            Set<String> keys = mapper.getSerializationConfig().introspect(bean).findProperties().stream()
                    .filter(BeanPropertyDefinition::couldSerialize)
                    .map(BeanPropertyDefinition::getName)
                    .collect(Collectors.toCollection(HashSet::new));
            try {
                TypeCheck.writers(mapper, bean)
                        .forEach(writer -> keys.add(writer.getName())); // A module can rename them.
            } catch (JsonMappingException e) {
                LOG.debug("{} can be read, but not written", type, e);
            }
            return keys;
        }
    }
}
