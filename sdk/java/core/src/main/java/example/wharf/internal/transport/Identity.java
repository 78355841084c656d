package example.wharf.internal.transport;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;

/** One version of the token and the TLS files. */
final class Identity {
    final String token;
    final ChannelCredentials credentials;
    private final List<String> files;

    private Identity(List<String> files, String token, ChannelCredentials credentials) {
        this.files = files;
        this.token = token;
        this.credentials = credentials;
    }

    /** Reads the files. Returns {@code previous}, which can be null, if none has changed. */
    static Identity load(Settings settings, Identity previous) {
        String stored = read("tokenFile (WHARF_TOKEN_FILE)", settings.tokenFile());
        String ca = read("ca (WHARF_CA)", settings.ca());
        String cert = read("cert (WHARF_CERT)", settings.cert());
        String key = read("key (WHARF_KEY)", settings.key());
        List<String> files = List.of(stored, ca, cert, key);
        if (previous != null && previous.files.equals(files)) {
            return previous;
        }
        String token = (settings.tokenFile() != null || settings.token() == null ? stored : settings.token()).strip();
        if (settings.tokenFile() != null && token.isEmpty()) {
            throw new IllegalArgumentException("the token file " + settings.tokenFile() + " is empty");
        }
        if (token.chars().anyMatch(c -> c <= ' ' || c > '~')) {
            throw new IllegalArgumentException("the token must be printable ASCII without spaces");
        }
        return new Identity(
                files, token, settings.tls() ? tls(settings, ca, cert, key) : InsecureChannelCredentials.create());
    }

    private static ChannelCredentials tls(Settings settings, String ca, String cert, String key) {
        TlsChannelCredentials.Builder tls = TlsChannelCredentials.newBuilder();
        try {
            if (settings.ca() != null) {
                tls.trustManager(stream(ca));
            }
            if (settings.cert() != null) {
                tls.keyManager(stream(cert), stream(key));
            }
            // gRPC parses the files when it creates a builder, which makes no connection.
            Grpc.newChannelBuilder("localhost", tls.build());
            return tls.build();
        } catch (IOException | RuntimeException e) {
            List<Path> paths = Stream.of(settings.ca(), settings.cert(), settings.key())
                    .filter(Objects::nonNull)
                    .toList();
            throw new IllegalArgumentException(
                    "cannot use the TLS files " + paths
                            + ": they must be in PEM format, and a key must be unencrypted PKCS #8",
                    e);
        }
    }

    private static InputStream stream(String text) {
        return new ByteArrayInputStream(text.getBytes(ISO_8859_1));
    }

    private static String read(String option, Path path) {
        if (path == null) {
            return "";
        }
        if (path.toString().contains("-----BEGIN ")) { // An error with the path would print a private key.
            throw new IllegalArgumentException(option + " must be a path, not PEM text");
        }
        try {
            return Files.readString(path, ISO_8859_1);
        } catch (IOException e) {
            throw new IllegalArgumentException("cannot read " + option + ": " + e, e);
        }
    }
}
