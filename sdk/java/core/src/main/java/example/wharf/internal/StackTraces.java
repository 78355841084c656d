package example.wharf.internal;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.regex.MatchResult;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Shortens the output of {@link Throwable#printStackTrace}, so that a framework's frames do not displace the causes. */
public final class StackTraces {
    private static final int MAX_FRAMES = 15;

    /** The frames of one throwable, and the number of further frames that it shares with the enclosing one. */
    private static final Pattern FRAMES =
            Pattern.compile("(?m)^((?:\\t+at .*\\R)++)(?:\\t+\\.\\.\\. (\\d{1,9}) more\\R)?");

    private StackTraces() {}

    /**
     * Keeps the first 15 frames of each throwable, or as many as fit in {@code maxBytes}. The result can be longer than
     * that, because it has every message and at least one frame of each throwable.
     */
    public static String abbreviate(String trace, int maxBytes) {
        String text = limitFrames(trace, MAX_FRAMES);
        for (int limit = MAX_FRAMES - 1; limit > 0 && !fits(text, maxBytes); limit--) {
            text = limitFrames(text, limit);
        }
        return text;
    }

    static boolean fits(String text, int maxBytes) {
        return text.getBytes(UTF_8).length <= maxBytes;
    }

    private static String limitFrames(String trace, int limit) {
        return FRAMES.matcher(trace).replaceAll(match -> Matcher.quoteReplacement(firstFrames(match, limit)));
    }

    private static String firstFrames(MatchResult match, int limit) {
        List<String> frames = match.group(1).lines().toList();
        if (frames.size() <= limit) {
            return match.group();
        }
        int omitted = frames.size() - limit + (match.group(2) == null ? 0 : Integer.parseInt(match.group(2)));
        String indent = frames.get(0).substring(0, frames.get(0).indexOf("at "));
        return String.join("\n", frames.subList(0, limit)) + "\n" + indent + "... " + omitted + " more\n";
    }
}
