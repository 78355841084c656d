package example.wharf.internal;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.Timestamp;
import example.wharf.v1.Delivery;
import example.wharf.v1.Held;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.CodingErrorAction;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.time.Instant;
import java.util.HexFormat;

/** Conversions between Java's types and those of the protocol. */
public final class Protos {
    private Protos() {}

    public static Duration duration(com.google.protobuf.Duration duration) {
        return Duration.ofSeconds(duration.getSeconds(), duration.getNanos());
    }

    public static com.google.protobuf.Duration duration(Duration duration) {
        Duration size = duration.abs();
        int sign = duration.isNegative() ? -1 : 1;
        return com.google.protobuf.Duration.newBuilder()
                .setSeconds(sign * size.toSeconds())
                .setNanos(sign * size.toNanosPart())
                .build();
    }

    /** Treats a delay that was computed from a past time as zero. */
    public static com.google.protobuf.Duration delay(Duration delay) {
        return duration(delay.isNegative() ? Duration.ZERO : delay);
    }

    public static Timestamp timestamp(Instant time) {
        return Timestamp.newBuilder()
                .setSeconds(time.getEpochSecond())
                .setNanos(time.getNano())
                .build();
    }

    public static Instant instant(Timestamp time) {
        return Instant.ofEpochSecond(time.getSeconds(), time.getNanos());
    }

    public static Held held(Delivery delivery) {
        return Held.newBuilder()
                .setQueue(delivery.getPackage().getQueue())
                .setId(delivery.getPackage().getId())
                .setFence(delivery.getFence())
                .build();
    }

    /** Returns a queue's name as responses have it. */
    public static String canonical(String queue) {
        return queue.startsWith("default/") ? queue.substring("default/".length()) : queue;
    }

    /** Shortens text to a number of UTF-8 bytes, between two characters. */
    public static String truncate(String text, int maxBytes) {
        ByteBuffer bytes = ByteBuffer.allocate(maxBytes);
        CharBuffer characters = CharBuffer.wrap(text);
        UTF_8.newEncoder().onMalformedInput(CodingErrorAction.REPLACE).encode(characters, bytes, true);
        return text.substring(0, characters.position());
    }

    /** Returns the first bytes of a SHA-256 hash, in hexadecimal. */
    public static String hash(byte[] data, int bytes) {
        try {
            return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(data), 0, bytes);
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException(e);
        }
    }
}
