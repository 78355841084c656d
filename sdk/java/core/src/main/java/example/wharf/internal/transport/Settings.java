package example.wharf.internal.transport;

import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** How to reach a cluster. {@code WharfClient.Builder} describes the fields. An absent token or file is null. */
public record Settings(
        List<String> seeds,
        String token,
        Path tokenFile,
        Path ca,
        Path cert,
        Path key,
        boolean tls,
        boolean insecureToken,
        boolean followLeader,
        Duration timeout) {
    private static final Pattern ADDRESS =
            Pattern.compile("(?i:https?://)?(\\[[\\da-fA-F:.]+]|[\\w.-]+)(?::(\\d{1,5}))?/*");
    private static final Pattern LOOPBACK = Pattern.compile("(?i)(localhost|127(\\.\\d+){3}|\\[::1]):\\d+");
    private static final int DEFAULT_PORT = 7411;

    /** Converts a list of addresses, separated by commas, to the form host:port. */
    public static List<String> parseAddresses(String list) {
        List<String> seeds = Arrays.stream(list.split("[,\\s]+"))
                .filter(entry -> !entry.isEmpty())
                .map(Settings::parseAddress)
                .distinct()
                .toList();
        return seeds.isEmpty() ? List.of("127.0.0.1:" + DEFAULT_PORT) : seeds;
    }

    private static String parseAddress(String entry) {
        Matcher match = ADDRESS.matcher(entry);
        int port = !match.matches() ? 0 : match.group(2) == null ? DEFAULT_PORT : Integer.parseInt(match.group(2));
        if (port < 1 || port > 65535) {
            throw new IllegalArgumentException(
                    "invalid address \"" + entry + "\": use host:port, with a port from 1 to 65535");
        }
        String address = match.group(1) + ":" + port;
        if (!isDialable(address)) {
            throw new IllegalArgumentException("invalid address \"" + entry
                    + "\": gRPC for Java needs a host name of letters, digits, hyphens and dots, or an IP address");
        }
        return address;
    }

    private static boolean isDialable(String address) {
        try {
            URI parsed = new URI("//" + address);
            return address.equals(parsed.getHost() + ":" + parsed.getPort());
        } catch (URISyntaxException e) {
            return false;
        }
    }

    void validate() {
        if ((cert == null) != (key == null)) {
            throw new IllegalArgumentException("set both cert (WHARF_CERT) and key (WHARF_KEY), or neither");
        }
        for (String seed : seeds) {
            if (exposesToken(seed)) {
                throw new IllegalArgumentException("the token would be sent to " + seed
                        + " in plaintext; use TLS, or set insecureToken (WHARF_INSECURE_TOKEN=true)");
            }
        }
    }

    /** Returns whether the client may connect to an address that a node has advertised. */
    boolean mayFollow(String address) {
        return followLeader && isDialable(address) && !exposesToken(address);
    }

    private boolean exposesToken(String address) {
        return (token != null || tokenFile != null)
                && !tls
                && !insecureToken
                && !LOOPBACK.matcher(address).matches();
    }

    boolean credentialIsInFile() {
        return tokenFile != null || (token == null && cert != null);
    }

    /** Omits the token. */
    @Override
    public String toString() {
        return String.join(",", seeds);
    }
}
